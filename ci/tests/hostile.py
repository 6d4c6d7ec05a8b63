"""Statements that ask for too much: some that are known, and a seeded generator of calls of any function."""

import itertools
import random


def nested(template, innermost, depth):
    for _ in range(depth):
        innermost = template.format(innermost)
    return innermost


CUBE_KEYS = ", ".join(f"a % {number}" for number in range(2, 18))

# Each needs many times the memory that statements have.
MEMORY_HOGS = {
    "window": "select value, array_agg(value) over () from generate_series(1, 30000)",
    "subquery": "select a, (select string_agg(s, ',') from t) from t",
    # In two steps, since an unoptimised `repeat` takes its time for each copy.
    "repeat": "select " + ", ".join(f"repeat(repeat(s, 40), {25 + column})" for column in range(5)) + " from t",
    "many repeats": "select " + ", ".join(f"repeat(repeat(s, 10), {column})" for column in range(1, 41)) + " from t",
    "cube": f"select count(*) from t group by cube ({CUBE_KEYS})",
}
# Each takes minutes at least: to be analysed, to be optimised, and within one batch. `large regexp` may run out of memory before that.
CPU_HOGS = {
    "analysis": f"select {nested('nvl2({}, a, 2)', 'a', 30)} from t",
    "optimizer": f"select {nested('if({}, a)', 'a', 22)} from t",
    # Each row has its own pattern. Folding the case of all characters is slow, and `{0}` leaves nothing of them in the compiled pattern.
    "regexp": r"select count(*) from t where regexp_like(s, s || '(?i:\p{Any}){0}')",
    "large regexp": r"select count(*) from t where regexp_like(s, s || '\w{20}')",
}

# For each kind of argument: a harmless one, which finds out what a function takes, and then hostile ones. All may refer to `t`.
ARGUMENTS = {
    "integer": ["1", "2000000000", "9223372036854775807", "-9223372036854775807", "100000000", "a * 10000", "a + 2000000000", "-a", "0", "1000000"],
    "float": ["0.5", "1e308", "-1e308", "'NaN'::double", "a * 1e300", "1e-308", "99999999999999999999999999999999999999::decimal(38, 0)"],
    "text": [
        "'day'",
        "s",
        "''",
        "repeat('x', 50000000)",
        "repeat('ab ', 300000)",
        "repeat(s, 300)",
        r"s || '\w{50}'",
        "repeat('(a*)*', 2000)",
        "repeat('%_', 20000)",
        "repeat('[', 200000)",
        """repeat('{"a":', 100000)""",
        "repeat('%Y%c', 100000)",
        "'%2000000000d'",
        "(select string_agg(s, ',') from t)",
    ],
    "list": [
        "[1, 2]",
        "range(0, 3000000)",
        "range(0, a)",
        "array_repeat(s, 5000)",
        "array_repeat(range(0, 3000), 3000)",
        "string_to_array(repeat('a,', 1000000), ',')",
        "(select array_agg(a) from t)",
        nested("[{}]", "a", 40),
    ],
    "time": ["timestamp '2031-04-05'", "timestamp '9999-12-31'", "date '0001-01-01'", "to_timestamp(a)", "arrow_cast(9223372036854775807, 'Timestamp(s)')"],
    "interval": ["interval '1 day'", "interval '1 nanosecond'", "interval '2000000000 months'", "interval '0 days'", "interval '-1 microsecond'"],
    "boolean": ["true", "a % 2 = 0", "null"],
    "map": ["map([1], [2])", "map(range(0, 1000000), range(0, 1000000))", "map([s], [range(0, 10000)])"],
    "lambda": ["x -> x is null", "x -> range(0, 1000000)", "x -> repeat(s, 10000) > ''"],
}
# The kinds of arguments that a function is tried with: all of up to two, and the longer ones of numbers, texts and lists.
SHAPES = [
    *(shape for count in range(3) for shape in itertools.product(ARGUMENTS, repeat=count)),
    *itertools.product(("text", "integer", "list"), repeat=3),
    *[("boolean", "text", "text"), ("time", "time", "interval"), ("interval", "time", "time"), ("text", "time", "time"), ("float",) * 3],
    *[("text",) * 4, ("text", "text", "integer", "integer"), ("list", "integer", "integer", "integer"), ("integer",) * 6],
]
FRAMES = ["", "order by a", "partition by b order by s", "order by a rows between 100000 preceding and 100000 following"]
# Where a call may stand, by the kind of function. The first is the plainest.
PLACES = {
    "SCALAR": [
        "select {call} from t",
        "select {call} from t limit 1",
        "select count(distinct {call}) from t",
        "select a from t order by {call} limit 3",
        "select count(*) from t where ({call}) is null",
        "select max(({call}) is null) from t cross join (select a as other from t) u where a + other > 0",
        "select unnest(array_repeat({call}, 100000)) from t",
        "with recursive r (n, v) as (select 1, {call} from t union all select n + 1, v from r cross join range(2)) select count(v) from r",
    ],
    "AGGREGATE": [
        "select {call} from t",
        "select {call} from t group by a",
        "select {call} from t group by cube (a, b, s, a % 3, a % 5, a % 7, a % 11, a % 13)",
        "select {call} from t cross join (select a as other from t) u",
        "select a, (select {call} from t) from t",
        *(f"select {{call}} over ({frame}) from t" for frame in FRAMES),
    ],
    "WINDOW": [f"select {{call}} over ({frame}) from t" for frame in FRAMES],
    "TABLE": ["select * from {call}", "select count(*) from {call} x cross join {call} y", "select array_agg(x) from {call} f(x)"],
}


class Generator:
    """Hostile calls of a server's functions. `plans` says whether the server plans a statement."""

    def __init__(self, seed, plans):
        self.seed, self.plans = seed, plans

    def statements(self, name, kind, count):
        """They depend only on the seed and the function, so a failure is repeated without the functions before it."""
        rng = random.Random(f"{self.seed} {name} {kind}")
        shapes = self.shapes(rng, name, kind, count)
        return [self.statement(rng, name, kind, shape) for shape in itertools.islice(itertools.cycle(shapes), count)]

    def shapes(self, rng, name, kind, count):
        """Some kinds of arguments that a function takes. The server's list has no signatures for many, so they are tried."""
        taken = (shape for shape in rng.sample(SHAPES, len(SHAPES)) if self.takes(name, kind, shape))
        return list(itertools.islice(taken, count)) or [rng.choice(SHAPES)]

    def takes(self, name, kind, shape):
        return self.plans(PLACES[kind][0].format(call=f"{name}({', '.join(ARGUMENTS[argument][0] for argument in shape)})"))

    def statement(self, rng, name, kind, shape):
        # A harmless argument is often needed for the others to be reached: a unit, a fraction, a flag.
        arguments = [rng.choice(ARGUMENTS[argument][1:]) if rng.random() < 0.8 else ARGUMENTS[argument][0] for argument in shape]
        call = f"{name}({', '.join(arguments)})"
        if kind == "SCALAR" and arguments and rng.random() < 0.25:
            rest = "".join(f", {argument}" for argument in arguments[1:]).replace("{", "{{").replace("}", "}}")
            call = nested(f"{name}({{}}{rest})", arguments[0], rng.choice([3, 12, 24]))
        elif kind == "AGGREGATE" and arguments and rng.random() < 0.25:
            call = f"{name}(distinct {', '.join(arguments)})"
        return rng.choice(PLACES[kind]).format(call=call)
