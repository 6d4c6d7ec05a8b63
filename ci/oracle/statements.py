"""Draws queries. Each has one right result: wherever the order of rows matters, it is total, or ties are equal rows."""

import dataclasses
import random
from collections.abc import Sequence

from oracle.expressions import COLUMN, NAME, Expressions, Scope
from oracle.grammar import OF_NESTED, ROW_IN, SERIES, WITH_NESTED
from oracle.tables import COLUMNS, NESTED, leaves
from oracle.tree import ABSENT, Node, listed, node

# Templates that the checks spell in other ways.
TABLE = "{table}"
ALIASED_TABLE = "{table} AS {alias}"
CONDITION = "{condition}"
SPLIT = " WHERE {split}"
ORDERED = "{query} ORDER BY {keys}{limit}"

ALIASES = "aefghijlmopq"
TYPES = [type for type, _ in COLUMNS.values()] + ["int"] * 3 + ["decimal", "instant"]
STRUCTS = {"st": NESTED["st"], "st.p": NESTED["st"]["p"], "ls": NESTED["ls"][0]}


@dataclasses.dataclass(frozen=True)
class Relation:
    tree: Node
    scope: Scope
    # Columns in which rows differ, unless they are equal.
    row_key: list[Node]


def query_type(types: list[str]) -> str:
    return f"query of {', '.join(types)}"


def extended(scope: Scope, values: list[Node]) -> Scope:
    return dataclasses.replace(scope, values=(*scope.values, *values))


class Statements(Expressions):
    def __init__(self, rng: random.Random, is_postgres: bool, has_zone: bool) -> None:
        super().__init__(rng, is_postgres, has_zone)
        # How many more joins, subqueries and set operations the statement may have. Planning them takes most of a run's time.
        self.budget = self.rng.choices([0, 1, 2, 3], [30, 45, 20, 5])[0]
        self.subquery_share = self.rng.choice([0, 0.15, 0.5])
        self.common_table: list[str] = []
        self.has_nested = not is_postgres and self.chance(0.35)

    def spend(self, share: float) -> bool:
        is_spent = self.budget > 0 and self.chance(share)
        self.budget -= is_spent
        return is_spent

    def types(self) -> list[str]:
        return self.rng.choices(TYPES, k=self.rng.randint(1, 3))

    def statement(self) -> Node:
        if not self.spend(0.06):
            return self.query(self.types(), Scope(), order_share=0.25)
        types = ["int", *self.types()]
        common = self.query(types, Scope())
        self.common_table = types
        body = self.query(types[1:], Scope())
        return node(body.type, "WITH w AS {}({}) {}", self.fill("clause", ["{|||MATERIALIZED |NOT MATERIALIZED }"], Scope()), common, body)

    def split_statement(self) -> Node:
        """A query that returns a row for each row that its `WHERE` passes."""
        types = self.types()
        source = self.joins(types, Scope())
        condition = node("", SPLIT, self.condition(source.scope))
        return node("", "SELECT {} FROM {}{}", self.items(types, source.scope.local()), source.tree, condition)

    def query(self, types: list[str], scope: Scope, order_share: float = 0.12) -> Node:
        keys = [Node("", self.rng.choice([str(at + 1), f"c{at}"])) for at in range(len(types))]
        self.rng.shuffle(keys)
        if self.spend(0.1):
            operator = self.fill("", ["{UNION|UNION|INTERSECT|EXCEPT}{| ALL}"], scope)
            query = node(query_type(types), "({}) {} ({})", self.query(types, scope), operator, self.query(types, scope))
        else:
            query, sortable = self.select(types, scope)
            if sortable.values and self.chance(0.5):
                keys.insert(0, self.key(sortable, 0.5))
                order_share *= 3 if any(part.template == NAME for part in keys[0].walk()) else 1
        if not self.chance(order_share):
            return query
        limit = self.fill("clause", ["", " LIMIT {1|2|3|5}", " LIMIT {1|2|4}", " LIMIT {0|1|3|3} OFFSET {1|2}", " OFFSET 1"], scope)
        return node(query.type, ORDERED, query, self.ordering(keys), limit)

    def select(self, types: list[str], outer: Scope) -> tuple[Node, Scope]:
        """A `SELECT`, and what it can be sorted by beside its items."""
        source = self.joins(types, outer)
        scope = source.scope
        rest = Node("", "")
        form = self.rng.choices(["plain", "distinct", "grouped", "total", "window"], [45, 7, 20, 8, 20])[0]
        is_grouped = form in ("grouped", "total")
        # The columns of a subquery have the same names as the aliases, but other types.
        may_reuse = not self.is_postgres and not any(".c" in value.sql() for value in scope.values + scope.outer)
        aliases = [node(type, NAME, f"c{at}") for at, type in enumerate(types)] if may_reuse and self.chance(0.2) else []
        where = self.where(extended(scope, aliases * 4 if form in ("plain", "distinct") else []))
        if is_grouped:
            rest, scope = self.grouping(types, scope, aliases, has_keys=form == "grouped")
        elif form == "window":
            # Two functions could number equal rows differently, so only one depends on the position.
            windows = [self.window(type, scope, source.row_key if at == 0 and self.chance(0.6) else []) for at, type in enumerate(types[:2])]
            scope = dataclasses.replace(scope, values=(*windows, *(value for value in scope.values if value.type not in types[:2])))
            if self.chance(0.2):
                rest = node("clause", " QUALIFY {} {} {}", windows[0], self.fill("", ["{compare}"], scope), self.constant(types[0]))
            elif self.chance(0.2):
                # The first rows of each partition, which have an operator of their own.
                scope = source.scope
                over = node("", "PARTITION BY {} ORDER BY {}", self.key(scope.local()), self.ordering([self.key(scope.local())]))
                rank, bound = self.fill("", ["{rank|dense_rank}()"], scope), self.fill("", ["{= 1|<= 2}"], scope)
                rest = node("clause", " QUALIFY {} OVER ({}) {}", rank, over, bound)
        template = "SELECT DISTINCT {} FROM {}{}{}" if form == "distinct" else "SELECT {} FROM {}{}{}"
        sortable = scope.values if form == "plain" or is_grouped else ()
        if not self.is_postgres:
            # In an expression of `ORDER BY`, outside aggregates, we take a name for the alias, and DuckDB takes it for the column.
            aggregates = sortable[: len(types) * is_grouped]
            sortable = tuple(value for value in sortable if value in aggregates or all(part.template != NAME for part in value.walk()))
        return node(query_type(types), template, self.items(types, scope, aliases), source.tree, where, rest), dataclasses.replace(scope, values=sortable)

    def items(self, types: list[str], scope: Scope, aliases: Sequence[Node] = ()) -> Node:
        """A select list. Each item may use the `aliases` of those before it."""
        items = [self.expression(type, extended(scope, [*aliases[:at]] * 4), self.rng.choice([0, 0, 0, 1, 2])) for at, type in enumerate(types)]
        return listed([node("", f"{{}} AS c{at}", item) for at, item in enumerate(items)])

    def condition(self, scope: Scope) -> Node:
        if self.chance(0.4):
            return node("bool", CONDITION, self.fill("bool", ["({bool} OR {bool})"], scope, self.rng.choice([1, 1, 2])))
        return node("bool", CONDITION, self.expression("bool", scope, self.rng.choice([1, 2, 2, 3])))

    def match(self, left: tuple[Node, ...], right: tuple[Node, ...], scope: Scope) -> Node:
        """A condition that relates two relations."""
        pairs = [(a, b) for a in left for b in right if a.type == b.type]
        if not pairs or self.chance(0.08):
            return self.condition(scope)
        operator = self.rng.choice(["="] * 7 + ["IS NOT DISTINCT FROM"] * 2 + ["<", ">=", "<>"])
        match = node("bool", f"({{}} {operator} {{}})", *self.rng.choice(pairs))
        if self.chance(0.3):
            other = self.match(left, right, scope) if self.chance(0.3) else self.expression("bool", scope, 1)
            match = node("bool", "({} {} {})", match, self.rng.choice(["AND", "AND", "OR"]), other)
        return node("bool", CONDITION, match)

    def where(self, scope: Scope) -> Node:
        if scope.outer and self.chance(0.85):
            return node("clause", " WHERE {}", self.match(scope.values, scope.outer, scope))
        return node("clause", " WHERE {}", self.condition(scope)) if self.chance(0.45) else ABSENT

    def grouping(self, types: list[str], scope: Scope, aliases: list[Node], has_keys: bool) -> tuple[Node, Scope]:
        """`GROUP BY` and `HAVING`, and the scope above them."""
        values = [self.aggregate(type, scope) for type in types]
        group_by = Node("", "")
        if has_keys:
            wanted = tuple(value for value in scope.values if value.type in types)
            keys = list(dict.fromkeys(self.key(Scope(among or scope.values, allows_subqueries=False)) for among in [wanted, ()][: self.rng.randint(1, 2)]))
            values += keys
            group_by = node("", " GROUP BY {}", listed(keys))
            if self.chance(0.35):
                sets = listed([node("", "({})", listed(each)) for each in [keys, *self.rng.choices([[], keys[:1], keys[-1:]], k=2)]])
                forms = [node("", "ROLLUP ({})", listed(keys)), node("", "CUBE ({})", listed(keys)), node("", "GROUPING SETS ({})", sets)]
                # In a correlated subquery over no rows, DuckDB loses the row of the empty set. A common key avoids that set.
                common = node("", "{}, ", keys[0]) if scope.outer or self.chance(0.15) else ""
                group_by = node("", " GROUP BY {}{}", common, self.rng.choice(forms))
                values.append(node("int", "grouping({})", listed(keys)))
        scope = dataclasses.replace(scope, values=tuple(values))
        having = node("clause", " HAVING {}", self.condition(extended(scope, aliases))) if self.chance(0.25) else ABSENT
        return node("", "{}{}", group_by, having), scope

    def source(self, wanted: list[str], scope: Scope, lateral: Scope | None = None) -> Relation:
        """One relation, under a name that `scope` does not have. Subqueries that are not correlated use the same names again."""
        alias = next(name for name in ALIASES if name not in scope.names)
        types = list(dict.fromkeys(["int", *wanted, self.rng.choice(TYPES)]))
        columns = {f"c{at}": type for at, type in enumerate(types)}
        if lateral:
            tree = node("from", "LATERAL ({}) AS {}", self.query(types, dataclasses.replace(lateral, names=lateral.names | {alias}), 0.35), alias)
        elif self.common_table and self.chance(0.7):
            columns = {f"c{at}": type for at, type in enumerate(self.common_table)}
            tree = node("from", "w AS {}", alias)
        elif self.spend(0.15):
            tree = node("from", "({}) AS {}", self.query(types, Scope(), 0.25), alias)
        elif self.chance(0.03):
            rows = listed([node("", "({})", listed([self.constant(type) for type in types])) for _ in range(3)])
            tree = node("from", f"(VALUES {{}}) AS {alias}({', '.join(columns)})", rows)
        elif self.chance(0.06):
            columns = {"c0": self.rng.choice(["int", "timestamp", "instant", "instant"])}
            tree = node("from", "{} AS {}(c0)", self.series(columns["c0"]), alias)
        elif self.has_nested and self.chance(0.3):
            query, struct = self.rng.choice(list(WITH_NESTED.items()))
            tree = node("from", f"({query}) AS {{}}", self.rng.choice(["t1", "t2"]), alias)
            columns = {"k": "int"} | dict(leaves({"u": STRUCTS[struct]}))
        else:
            columns = {name: type for name, (type, _) in COLUMNS.items()}
            table = self.rng.choices(["t1", "t2", "t3", "t0"], [16, 12, 5, 1])[0]
            alias = table if table not in scope.names and self.chance(0.4) else alias
            tree = node("from", TABLE, table) if alias == table else node("from", ALIASED_TABLE, table, alias)
        values = [node(type, COLUMN, alias, name) for name, type in columns.items()]
        if self.has_nested and "id" in columns:
            values += self.rng.sample(self.accesses(alias), 12)
        return Relation(tree, Scope(tuple(values), scope.outer, scope.names | {alias}), values[:1] if "id" in columns else values)

    def series(self, type: str) -> Node:
        """A relation of one column: a series between constants, or the items of a list for each row of a table."""
        is_list = self.chance(0.4)
        start = Node("", {"int": "k", "timestamp": "ts", "instant": "tz"}[type]) if is_list else self.constant(type)
        sign = self.rng.choice(["", "", "-"])
        template = "({}{})" if type == "int" else "INTERVAL '{}{}'"
        length, step = (template.format(sign, each) for each in self.rng.choice([("4", "1"), ("4", "2"), ("5", "3")] if type == "int" else SERIES))
        call = node("", f"{{}}({{}}, {{}} + {length}, {step})", self.rng.choice(["generate_series", "range"]), start, start)
        return node("", "(SELECT {} FROM t3)" if self.is_postgres else "(SELECT unnest({}) FROM t3)", call) if is_list else call

    def merged(self, wanted: list[str], outer: Scope) -> Relation:
        """Up to three relations, joined by `USING` or `NATURAL`. Only the keys share names, so no column needs its relation.

        The first columns have the names and types of the select list, whose aliases therefore shadow them.
        """
        types = {f"c{at}": type for at, type in enumerate([*wanted, "int", self.rng.choice(TYPES)])}
        keys = self.rng.sample(list(types), self.rng.choice([1, 1, 2]))
        aliases = [name for name in ALIASES if name not in outer.names][: self.rng.choice([1, 2, 2, 2, 3])]
        owners = {name: self.rng.choice(aliases) for name in types}
        values = [node(type, NAME, name) for name, type in types.items()] * 2
        # These are the columns of `*`, in order.
        star: list[str] = []
        for alias in aliases:
            names = [name for name in self.rng.sample(list(types), len(types)) if name in keys or owners[name] == alias]
            items = [f"{self.rng.choice([column for column, (type, _) in COLUMNS.items() if type == types[name]])} AS {name}" for name in names]
            side = node("", f"(SELECT {', '.join(items)} FROM {{}}) AS {alias}", self.rng.choice(["t1", "t2", "t3"]))
            values += [node(types[name], COLUMN, alias, name) for name in names]
            if not star:
                tree = side
            else:
                is_natural = self.chance(0.35)
                join = "{} NATURAL {} JOIN {}" if is_natural else f"{{}} {{}} JOIN {{}} USING ({', '.join(keys)})"
                tree = node("", join, tree, self.rng.choice(["INNER", "LEFT", "RIGHT", "FULL"]), side)
                if self.is_postgres:
                    star = ([name for name in star if name in keys] if is_natural else keys) + star
            star = list(dict.fromkeys(star + names))
        if self.chance(0.25):
            tree = node("", f"(SELECT * FROM {{}}) AS {aliases[0]}({', '.join(types)})", tree)
            values = [node(types[name], COLUMN, aliases[0], f"c{at}") for at, name in enumerate(star)]
        return Relation(tree, Scope(tuple(values), outer.outer, outer.names | set(aliases)), list(dict.fromkeys(values)))

    def accesses(self, relation: str) -> list[Node]:
        """The values within a table's nested columns."""
        item = f"ls[{self.rng.choice([1, 1, 2, -1])}]"
        paths = [node(type, COLUMN, relation, path) for path, type in leaves({"st": STRUCTS["st"], item: STRUCTS["ls"]})]
        return paths + [node(type, template, relation) for template, type in OF_NESTED.items()]

    def joins(self, wanted: list[str], outer: Scope) -> Relation:
        if self.chance(0.15):
            return self.merged(wanted, outer)
        left = self.source(wanted, outer)
        while self.spend(0.25 if self.subquery_share else 0.8):
            kind = self.rng.choices(["INNER", "LEFT", "RIGHT", "FULL", "CROSS", "SEMI", "ANTI", "LATERAL", "ASOF"], [8, 8, 3, 4, 2, 2, 2, 5, 1])[0]
            right = self.source(wanted, left.scope, left.scope.inner() if kind == "LATERAL" else None)
            both = dataclasses.replace(right.scope, values=left.scope.values + right.scope.values)
            on = node("", " ON {}", self.match(left.scope.values, right.scope.values, dataclasses.replace(both, outer=())))
            are_tables = {left.tree.template, right.tree.template} <= {TABLE, ALIASED_TABLE}
            if kind == "LATERAL":
                kind = self.rng.choice(["CROSS", "INNER", "LEFT", "LEFT"])
                on = on if self.chance(0.3) else Node("", " ON TRUE")
            elif kind == "ASOF":
                kind = self.rng.choice(["ASOF", "ASOF LEFT"]) if are_tables else "INNER"
                # The nearest `id` is unique.
                equal = node("clause", "{} = {} AND ", left.scope.values[1].sql(), right.scope.values[1].sql()) if are_tables and self.chance(0.6) else ABSENT
                nearest = f"{self.rng.choice(left.scope.values[:3]).sql()} {self.rng.choice(['<', '<=', '>', '>='])} {right.row_key[0].sql()}"
                on = node("", " ON {}{}", equal, nearest) if are_tables else on
            elif are_tables and self.chance(0.1):
                on = self.fill("", [" USING ({k|n|s|x|k, b})"], both)
            tree = node("from", f"{{}} {kind} JOIN {{}}{{}}", left.tree, right.tree, "" if kind == "CROSS" else on)
            if kind in ("SEMI", "ANTI"):
                left = Relation(tree, dataclasses.replace(both, values=left.scope.values), left.row_key)
            else:
                left = Relation(tree, both, left.row_key + right.row_key)
        return left

    def subquery(self, type: str, scope: Scope) -> Node | None:
        if not self.spend(self.subquery_share * (1.5 if type == "bool" else 0.5)):
            return None
        inner = scope.inner() if self.chance(0.7) else Scope()
        if type != "bool" or self.chance(0.1):
            return node(type, "({})", self.scalar(type, inner))
        if self.chance(0.3):
            return node(type, "({}EXISTS ({}))", self.rng.choice(["", "NOT "]), self.query(["int"], inner))
        types = [self.type_in(scope) for _ in range(2 if self.chance(0.15) else 1)]
        operands = [self.expression(each, scope, int(self.chance(0.2))) for each in types]
        if len(types) > 1:
            return node(type, ROW_IN, *operands, self.rng.choice(["", "NOT "]), self.query(types, inner))
        return node(type, "({} {} ({}))", operands[0], self.fill("", ["{not}IN", "{compare} {ANY|ALL}"], scope), self.query(types, inner))

    def scalar(self, type: str, outer: Scope) -> Node:
        """A query of at most one row."""
        if outer.outer and self.chance(0.06):
            scope = Scope(outer.outer, names=outer.names)
            return node("", "SELECT {} WHERE {}", self.expression(type, scope, 0), self.condition(scope))
        source = self.joins([type], outer)
        scope = source.scope
        if self.chance(0.6):
            return node("", "SELECT {} FROM {}{}", self.aggregate(type, scope), source.tree, self.where(scope))
        select = node("", "SELECT {} FROM {}", self.items([type], scope), source.tree)
        if source.tree.template in (TABLE, ALIASED_TABLE) and self.chance(0.3):
            return node("", "{} WHERE {} = {}", select, source.row_key[0].sql(), self.expression("int", Scope(outer.outer).local(), 0))
        order = self.ordering([self.key(scope.local()), Node("", "1")])
        return node("", "{}{} ORDER BY {} LIMIT 1{}", select, self.where(scope), order, self.fill("clause", ["", "", "", " OFFSET 1"], scope))
