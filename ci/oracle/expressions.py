"""Draws expressions, aggregates and window functions from the grammar."""

import dataclasses
import random

from oracle import grammar
from oracle.tables import VALUES
from oracle.tree import ABSENT, HOLE, Node, listed, node

COLUMN = "{relation}.{column}"
# A column without its relation, or an alias of the select list.
NAME = "{name}"


@dataclasses.dataclass(frozen=True)
class Scope:
    """What an expression may refer to."""

    # Columns; above a `GROUP BY`, its keys and aggregates.
    values: tuple[Node, ...] = ()
    # Columns of enclosing queries.
    outer: tuple[Node, ...] = ()
    # The names of the relations here and in enclosing queries.
    names: frozenset[str] = frozenset()
    allows_subqueries: bool = True

    def inner(self) -> Scope:
        """The scope of a correlated subquery, before its `FROM`."""
        return Scope((), self.outer + tuple(value for value in self.values if value.template == COLUMN), self.names)

    def local(self) -> Scope:
        """The scope of an aggregate's argument. An aggregate of outer columns would belong to the outer query."""
        return Scope(self.values, allows_subqueries=False)


class Expressions:
    def __init__(self, rng: random.Random, is_postgres: bool, has_zone: bool) -> None:
        self.rng = rng
        self.is_postgres = is_postgres
        self.templates = {type: each + grammar.IN_SESSION_ZONE.get(type, []) * has_zone for type, each in grammar.EXPRESSIONS.items()}

    def chance(self, share: float) -> bool:
        return self.rng.random() < share

    def subquery(self, type: str, scope: Scope) -> Node | None:
        """An expression with a subquery, if the statement is to have one here."""
        raise NotImplementedError

    def type_in(self, scope: Scope) -> str:
        return self.rng.choice(scope.values or scope.outer).type if scope.values or scope.outer else "int"

    def constant(self, type: str) -> Node:
        return grammar.constant(type, None if self.chance(0.06) else self.rng.choice(VALUES[type]))

    def fill(self, type: str, templates: list[str], scope: Scope, depth: int = 0) -> Node:
        """One of the templates, with expressions of that depth in its holes."""
        lacking = VALUES.keys() - {"bool"} - {value.type for value in scope.values + scope.outer}
        template = self.rng.choice([each for each in templates if lacking.isdisjoint(HOLE.findall(each))] or templates)
        types = {"T": type, "U": self.type_in(scope)}
        drawn: list[Node] = []

        def child(hole: str) -> Node | str:
            if "|" in (words := grammar.WORDS.get(hole, hole)):
                return self.rng.choice(words.split("|"))
            if hole.startswith("="):
                return self.constant(types.get(hole[1:], hole[1:]))
            # A condition is more often a comparison than a column.
            operand = self.expression(types.get(hole, hole), scope, max(depth, int(hole == "bool" and self.chance(0.8))))
            # Most types have one column, which would mostly meet itself.
            drawn.append(self.constant(operand.type) if operand in drawn and self.chance(0.8) else operand)
            return drawn[-1]

        return node(type, template, *map(child, HOLE.findall(template)))

    def expression(self, type: str, scope: Scope, depth: int) -> Node:
        if scope.allows_subqueries and (subquery := self.subquery(type, scope)):
            return subquery
        if depth > 0:
            templates = grammar.OF_ANY_TYPE if self.chance(0.06 if type == "bool" else 0.3) else self.templates[type]
            return self.fill(type, templates, scope, self.rng.randrange(depth))
        values = [value for value in (scope.outer if scope.outer and self.chance(0.2) else scope.values) if value.type == type]
        return self.rng.choice(values) if values and self.chance(0.95) else self.constant(type)

    def key(self, scope: Scope, computed_share: float = 0.25) -> Node:
        """A value to group or sort by. It is no constant, which could be taken for a position."""
        key = self.expression(self.type_in(scope), scope, int(self.chance(computed_share)))
        return key if any(part in scope.values for part in key.walk()) else self.rng.choice(scope.values)

    def ordering(self, keys: list[Node]) -> Node:
        return listed([node("", "{}{}", key, self.fill("clause", ["{direction}"], Scope())) for key in keys])

    def aggregate(self, type: str, scope: Scope, is_window: bool = False) -> Node:
        scope = scope.local()
        templates = grammar.AGGREGATES_OF_ANY_TYPE + grammar.AGGREGATES.get(type, [])
        if not is_window and self.chance(0.1):
            # Ties have the same value, so the order is total.
            value = self.expression(type, scope, 0)
            if value in scope.values:
                function = self.rng.choice(["first({} ORDER BY {})", "last({} ORDER BY {})", *["string_agg({}, ',' ORDER BY {})"] * 3 * (type == "text")])
                return node(type, function, value, self.ordering([self.key(scope), value]))
        if not is_window and self.chance(0.2):
            templates = grammar.DISTINCT_AGGREGATES.get(type, templates)
        call = self.fill(type, templates, scope, int(self.chance(0.25)))
        only = node("clause", " FILTER (WHERE {})", self.expression("bool", scope, 1)) if self.chance(0.15) else ABSENT
        return node(type, "{}{}", call._replace(type=""), only)

    def window(self, type: str, scope: Scope, row_key: list[Node]) -> Node:
        """`row_key` tells rows apart. If it is empty, the function treats peers alike."""
        scope = scope.local()
        partition = node("clause", "PARTITION BY {} ", self.key(scope)) if self.chance(0.6) else ABSENT
        key = self.key(scope)
        call = self.aggregate(type, scope, is_window=True)
        frames = grammar.PEER_FRAMES
        if key.type in grammar.OFFSETS and self.chance(0.5):
            # PostgreSQL takes no number as the offset from a date.
            offset = self.rng.choice(grammar.OFFSETS[key.type][: 1 if self.is_postgres else None])
            frames = [frame.format(offset) for frame in grammar.OFFSET_FRAMES]
            row_key = []
        elif row_key:
            frames = grammar.ROW_FRAMES
            if self.chance(0.4):
                call = self.fill(type, grammar.POSITIONS_OF_ANY_TYPE + grammar.POSITIONS.get(type, []), scope)
                frames = [""]
            elif self.chance(0.4):
                call = self.fill(type, grammar.FRAME_VALUES, scope)
        elif self.chance(0.25):
            return node(type, "{} OVER ({})", call._replace(type=""), partition)
        elif type in grammar.RANKS and self.chance(0.4):
            call = self.fill(type, grammar.RANKS[type], scope)
            frames = [""]
        # Shrinking must keep the order total, so the keys that make it so have no type.
        order = self.ordering([key, *(Node("", part.sql()) for part in row_key)])
        return node(type, "{} OVER ({}ORDER BY {} {})", call._replace(type=""), partition, order, self.fill("clause", frames, scope))
