"""Statements as typed trees. Any node can take the place of another of its type, which is all that shrinking needs to know."""

import re
from collections.abc import Iterator, Mapping
from typing import NamedTuple

HOLE = re.compile(r"\{([^{}]*)\}")


class Node(NamedTuple):
    """A piece of SQL, whose children fill the holes of its template in order. A node without a type is never replaced."""

    type: str
    template: str
    children: tuple[Node, ...] = ()

    def sql(self, spellings: Mapping[str, str] | None = None) -> str:
        """`spellings` maps templates to format strings that are written in their place."""
        spelled = (spellings or {}).get(self.template) or HOLE.sub("{}", self.template)
        return spelled.format(*(child.sql(spellings) for child in self.children))

    def walk(self) -> Iterator[Node]:
        yield self
        for child in self.children:
            yield from child.walk()

    def replace(self, old: Node, new: Node) -> Node:
        """Replaces every occurrence, so that a key of `GROUP BY` stays equal to its uses."""
        return new if self == old else self._replace(children=tuple(child.replace(old, new) for child in self.children))


def node(type: str, template: str, *children: Node | str) -> Node:
    return Node(type, template, tuple(Node("", child) if isinstance(child, str) else child for child in children))


def listed(items: list[Node]) -> Node:
    return node("", ", ".join(["{}"] * len(items)), *items)


# An optional clause that is left out.
ABSENT = Node("clause", "")
