"""The part of ``Cache.push_down`` that calls the ``datafusion`` package. ``python/src/push_down/mod.rs`` describes the steps."""

import contextlib
import logging
import os
from collections.abc import Callable
from typing import Any, Protocol

from datafusion import AggregateUDF, DataFrame, Expr, LogicalPlan, ScalarUDF, SessionContext, WindowUDF

from ._native import Table

MEMORY_LIMIT = "datafusion.runtime.memory_limit"


class Receiver(Protocol):
    """The interface of the native ``PlanReceiver``, which receives one plan."""

    def __datafusion_logical_extension_codec__(self, session: Any = None) -> object: ...
    def receive(self, plan: bytes, encoder: SessionContext, schema: object) -> tuple[Table, list[bytes]]: ...
    def close(self) -> None: ...


class Functions:
    """Distinguishes DataFusion's built-in functions from the user's functions, which may have the same names.

    The FFI reveals only a function's name. The ``datafusion`` package cannot compare two functions either, but it can compare two
    plans that call them.
    """

    def __init__(self, defaults: SessionContext) -> None:
        self.defaults = defaults
        self.seen: list[tuple[LogicalPlan, int]] = []

    def plan_of(self, function: Callable[[], Expr]) -> LogicalPlan:
        # Wrap the call in a repartition, because that is the only operator that accepts a function call without checking its arguments.
        return self.defaults.empty_table().repartition_by_hash(function(), num=1).logical_plan()

    def identify(self, kind: str, name: str, capsule: Any, handle: int) -> int | None:
        """Identifies a function that a plan uses. Returns ``None`` for a DataFusion built-in. For a Python function, returns the ``handle`` of its first
        occurrence, so that all its uses share one id.
        """
        imports: dict[str, Any] = {"udf": ScalarUDF, "udaf": AggregateUDF, "udwf": WindowUDF}
        plan = self.plan_of(imports[kind].from_pycapsule(capsule))
        with contextlib.suppress(KeyError):
            if plan == self.plan_of(getattr(self.defaults, kind)(name)):
                return None
        # The FFI turns constant arguments into arrays. Python functions always get arrays, but native functions may refuse them.
        if "PythonFunction" not in repr(plan):
            raise ValueError(f"the function {name} is neither one of DataFusion's defaults nor written in Python")
        self.seen.append((plan, handle))
        return next(first for other, first in self.seen if other == plan)


def memory_limit_bytes(ctx: SessionContext) -> int:
    """Returns the size of the session's memory pool, or half of the machine's memory if the session states none."""
    try:
        [row] = ctx.sql(f"SHOW {MEMORY_LIMIT}").to_pylist()
        return ctx.parse_capacity_limit(MEMORY_LIMIT, row["value"])
    except Exception:  # The pool is unlimited, or the session has no information schema.
        return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // 2


def push_down(ctx: SessionContext, df: DataFrame, new_receiver: Callable[[SessionContext, Functions, int], Receiver]) -> DataFrame:
    if not isinstance(ctx, SessionContext) or not isinstance(df, DataFrame):
        raise TypeError(f"push_down takes a SessionContext and a DataFrame of datafusion, not {type(ctx).__name__} and {type(df).__name__}")
    # Install the codec in a copy of the session, so that the user's session and its codecs are not modified.
    defaults = SessionContext(ctx.copied_config())
    with contextlib.closing(new_receiver(ctx, Functions(defaults), memory_limit_bytes(ctx))) as receiver:
        try:
            encoder = defaults.with_logical_extension_codec(receiver).with_python_udf_inlining(enabled=False)
            plan = df.optimized_logical_plan()
            table, columns = receiver.receive(plan.to_bytes(encoder), encoder, ctx.create_dataframe_from_logical_plan(plan).schema())
            return ctx.read_table(table).select(*(Expr.from_bytes(column, defaults) for column in columns))
        except Exception as cause:  # The package raises plain `Exception`.
            logging.getLogger("flightcache").warning("push_down returns the DataFrame unchanged: %s", str(cause))
            return df
