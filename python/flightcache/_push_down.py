"""The part of ``Cache.push_down`` that calls the ``datafusion`` package. ``python/src/push_down/mod.rs`` describes the steps."""

import contextlib
import logging
import os
import re
import textwrap
from collections.abc import Callable
from typing import Any, Protocol

from datafusion import AggregateUDF, DataFrame, Expr, LogicalPlan, ScalarUDF, SessionContext, WindowUDF

from ._native import Table
from .errors import Error

UNIT_BYTES = {"": 1, "K": 1 << 10, "M": 1 << 20, "G": 1 << 30, "T": 1 << 40}
# The sign of the NaN that these functions return outside their domain depends on the C library that a build was linked with.
# DataFusion orders a NaN by its sign, so only the session's own build of them keeps the session's rows.
OF_C_LIBRARY = {"acos", "acosh", "asin", "atanh", "ln", "log", "log10", "log2"}
# Maximum number of characters of the cause in a warning.
MAX_CAUSE_LENGTH = 110


class Receiver(Protocol):
    """The interface of the native ``PlanReceiver``, which receives one plan."""

    def __datafusion_logical_extension_codec__(self, session: Any = None) -> object: ...
    def receive(self, plan: bytes, encoder: SessionContext, schema: object, inner_schemas: list[object]) -> tuple[Table, list[bytes]]: ...
    def close(self) -> None: ...


class Functions:
    """Distinguishes DataFusion's built-in functions from the user's functions, which may have the same names.

    The FFI reveals only a function's name. The ``datafusion`` package cannot compare two functions either, but it can compare two
    plans that call them.
    """

    def __init__(self, defaults: SessionContext) -> None:
        self.defaults = defaults
        self.seen: list[tuple[LogicalPlan, int]] = []
        # Why a function cannot be called. An exception would reach the caller only inside the messages of the FFI.
        self.refusal: str | None = None

    def plan_of(self, function: Callable[[], Expr]) -> LogicalPlan:
        # Wrap the call in a repartition, because that is the only operator that accepts a function call without checking its arguments.
        return self.defaults.empty_table().repartition_by_hash(function(), num=1).logical_plan()

    def identify(self, kind: str, name: str, capsule: Any, handle: int, has_built_in: bool) -> int | None:
        """Identifies a function that a plan uses. Returns ``None`` for a DataFusion built-in that the native module has too. For a function that
        is called through the FFI, returns the ``handle`` of its first occurrence, so that all its uses share one id.
        """
        imports: dict[str, Any] = {"udf": ScalarUDF, "udaf": AggregateUDF, "udwf": WindowUDF}
        plan = self.plan_of(imports[kind].from_pycapsule(capsule))
        is_default = False
        with contextlib.suppress(KeyError):
            is_default = plan == self.plan_of(getattr(self.defaults, kind)(name))
        if is_default and has_built_in and name not in OF_C_LIBRARY:
            return None
        # The FFI turns constant arguments into arrays. Python functions always get arrays, but native functions may refuse them. Of the
        # defaults that get here, only `digest` does.
        if not (name != "digest" if is_default else "PythonFunction" in repr(plan)):
            self.refusal = f"the function {name} runs only in your session"
            raise ValueError(self.refusal)
        self.seen.append((plan, handle))
        return next(first for other, first in self.seen if other == plan)


def memory_limit_bytes(ctx: SessionContext) -> int:
    """Returns the size of the session's memory pool, or half of the machine's memory if the pool is unlimited."""
    try:
        # This is the only call that copies a session with its pool. The settings below change only the copy.
        copy = ctx.enable_url_table()
        copy.sql("SET datafusion.catalog.information_schema = true")
        [row] = copy.sql("SHOW datafusion.runtime.memory_limit").to_pylist()
        [(whole_units, unit)] = re.findall(r"^(\d+)([KMG]?)$", row["value"])
    except Exception:  # The pool states no size.
        return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") // 2
    # SHOW rounds 1,900 MiB down to 1G. A failed reservation states the size more precisely, and takes nothing from the pool.
    try:
        copy.sql(f"SET datafusion.execution.sort_spill_reservation_bytes = {1 << 60}")
        copy.sql("VALUES (2), (1) ORDER BY 1").collect()
    except Exception as error:  # The package raises plain `Exception`.
        if size := re.search(r"pool_size: ([\d.]+) ([KMGT]?)B", str(error)):
            return int(float(size[1]) * UNIT_BYTES[size[2]])
    # A session that cannot spill reserves nothing. Round up, so that every plan that fits the session's pool still runs.
    return (int(whole_units) + 1) * UNIT_BYTES[unit]


def naming_nodes(plan: LogicalPlan) -> list[LogicalPlan]:
    """Returns the nodes of a plan that can give metadata to columns, each after its inputs."""
    nodes, pending = [], [plan]
    while pending:
        nodes.append(pending.pop())
        pending += nodes[-1].inputs()
    return [node for node in reversed(nodes) if node.display().startswith(("Projection:", "Aggregate:", "WindowAggr:"))]


def push_down(ctx: SessionContext, df: DataFrame, new_receiver: Callable[[SessionContext, Functions, int], Receiver]) -> DataFrame:
    if not isinstance(ctx, SessionContext) or not isinstance(df, DataFrame):
        raise TypeError(f"push_down takes a SessionContext and a DataFrame of datafusion, not {type(ctx).__name__} and {type(df).__name__}")
    # Install the codec in a copy of the session, so that the user's session and its codecs are not modified.
    defaults = SessionContext(ctx.copied_config())
    functions = Functions(defaults)
    with contextlib.closing(new_receiver(ctx, functions, memory_limit_bytes(ctx))) as receiver:
        try:
            encoder = defaults.with_logical_extension_codec(receiver).with_python_udf_inlining(enabled=False)
            plan = df.optimized_logical_plan()
            schema, *inner_schemas = (ctx.create_dataframe_from_logical_plan(node).schema() for node in (plan, *naming_nodes(plan)))
            table, columns = receiver.receive(plan.to_bytes(encoder), encoder, schema, inner_schemas)
            return ctx.read_table(table).select(*(Expr.from_bytes(column, defaults) for column in columns))
        except Exception as error:  # The package raises plain `Exception`.
            cause = functions.refusal or (str(error) if isinstance(error, Error) else "DataFusion cannot serialise its plan")
            first_sentence = re.split(r"\n|\. ", cause)[0]
            logger = logging.getLogger("flightcache")
            logger.warning("push_down returns the DataFrame unchanged: %s", textwrap.shorten(first_sentence, MAX_CAUSE_LENGTH, placeholder=" …"))
            logger.debug("push_down failed: %s", str(error))
            return df
