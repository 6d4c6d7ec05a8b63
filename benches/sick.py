"""The part `sick` of benches/cluster: requests to a healthy node, one after another, beside a sick one. All is on loopback."""

import contextlib
import importlib
import os
import pathlib
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from typing import Any

# Each case has the fault to inject into one node, the kind of request to send, and the servers' flags.
CASES = [
    *(("hanging", request, "") for request in ("sum", "grouping", "scan", "get", "put")),
    *(("crawling", request, flags) for request, flags in (("scan", ""), ("scan", "--replicas 2"), ("grouping", ""))),
    *(("starved", request, "") for request in ("scan", "grouping")),
    *((sickness, request, "--freshness 1s") for sickness in ("store hanging", "store refused") for request in ("sum", "cold sum")),
]
BOUND_S, RETURN_S = 10.0, 60.0
HEAD = ["the third node", "request", "cold read s", "longest s", "longest after 10 s", "back after s", ""]


def timed(request: Callable[[], object]) -> float:
    began = time.monotonic()
    request()
    return time.monotonic() - began


def measure_case(ward: Any, sickness: str, name: str) -> list[str]:
    tables = (ward.write(f"cold-{number}") for number in range(1_000_000))

    def cold_sum() -> None:
        ward.sum(next(tables))

    request = cold_sum if name == "cold sum" else getattr(ward, name)
    cold_s = statistics.median(timed(cold_sum) for _ in range(3))
    ward.scan()
    for _ in range(3):
        request()
    took = []
    with ward.sick(sickness):
        began = time.monotonic()
        while (at_s := time.monotonic() - began) < BOUND_S + 5:
            took.append((at_s, timed(request)))
    cured = time.monotonic()
    while any(map(ward.set_aside, range(3))) and time.monotonic() - cured <= RETURN_S:
        time.sleep(0.1)
    back_s = time.monotonic() - cured
    longest_s = max(seconds for _, seconds in took)
    later_s = max((seconds for at_s, seconds in took if at_s > BOUND_S), default=longest_s)
    is_met = longest_s <= BOUND_S and later_s <= 2 * cold_s and back_s <= RETURN_S
    return [f"{cold_s:.2f}", f"{longest_s:.2f}", f"{later_s:.2f}", f"{back_s:.0f}", "met" if is_met else "MISSED"]


def measure(binaries: pathlib.Path) -> list[list[str]]:
    """Measures each case on a new cluster, and produces one result row per case. A failed request or a wrong result ends the run."""
    os.environ.setdefault("CARGO_TARGET_DIR", str(binaries.parent))
    sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1] / "ci/tests"))
    vars(importlib.import_module("conftest"))["BIN"] = binaries
    ward_type = importlib.import_module("ward").Ward
    rows = []
    for sickness, name, flags in CASES:
        with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
            ward = ward_type(stack, pathlib.Path(directory), *flags.split(), latency_s=0.1)
            rows.append([sickness, f"{name} {flags}".strip(), *measure_case(ward, sickness, name)])
    return rows
