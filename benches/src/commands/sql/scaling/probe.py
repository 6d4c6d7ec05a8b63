"""Measures the CPU time of other processes on Linux. Requests and responses are lines of JSON.

A request starts a measurement, and is acknowledged. The next line ends the measurement, and the response has its figures.

To estimate the time on many cores, the probe shares one core with the measured process, and has priority there. The process therefore
stands still during each sample, so its CPU clock is exact and the states of its threads are consistent.
"""

import contextlib
import json
import os
import select
import sys
import time

SAMPLE_INTERVAL_S = 0.0005
# Time for which the nodes are still measured after the last row, while they free the statement's state.
CLEANUP_S = 0.01


def cpu_ms(pid: int) -> float:
    """Returns the CPU time of a process, including its ended threads. The clock's id is that of clock_getcpuclockid(3)."""
    return time.clock_gettime(~pid << 3 | 2) * 1e3


def read(path: str) -> bytes:
    file = os.open(path, os.O_RDONLY)
    try:
        return os.read(file, 128)
    finally:
        os.close(file)


def threads(pid: int) -> list[int]:
    return [int(name) for name in os.listdir(f"/proc/{pid}/task")]


def share_core(pid: int) -> None:
    """Moves the probe and the process to one core. If the probe may not raise its own priority, it lowers that of the process."""
    core = {max(os.sched_getaffinity(0))}
    os.sched_setaffinity(0, core)
    with contextlib.suppress(PermissionError):
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    for thread in threads(pid):
        with contextlib.suppress(ProcessLookupError):
            os.sched_setaffinity(thread, core)
            if os.sched_getscheduler(0) != os.SCHED_FIFO:
                os.sched_setscheduler(thread, os.SCHED_IDLE, os.sched_param(0))


def sample(pid: int, skips_main_thread: bool) -> tuple[float, int]:
    """Returns the CPU time of a process, and the number of its threads that are ready to run."""
    used_ms = cpu_ms(pid)
    ready = 0
    for thread in threads(pid):
        if skips_main_thread and thread == pid:
            used_ms -= int(read(f"/proc/{pid}/schedstat").split()[0]) / 1e6
            continue
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            ready += read(f"/proc/{pid}/task/{thread}/stat").rpartition(b") ")[2].startswith(b"R")
    return used_ms, ready


def estimate(samples: list[tuple[float, int]], cores: int) -> float:
    """Returns the time on `cores` cores. Each of two consecutive samples stands for half of the CPU time between them."""
    shares = [1 / min(max(ready, 1), cores) for _, ready in samples]
    return sum((samples[at][0] - samples[at - 1][0]) * (shares[at] + shares[at - 1]) / 2 for at in range(1, len(samples)))


def respond(response: object) -> None:
    print(json.dumps(response), flush=True)


def measure_cores(pid: int, cores: int, skips_main_thread: bool) -> None:
    if len(threads(pid)) < cores:
        sys.exit(f"process {pid} has too few threads for {cores} cores: it must be linked dynamically, and have no CPU limit")
    share_core(pid)
    samples = [sample(pid, skips_main_thread)]
    respond(None)
    has_ended = False
    while not has_ended:
        has_ended = bool(select.select([sys.stdin], [], [], SAMPLE_INTERVAL_S)[0])
        samples.append(sample(pid, skips_main_thread))
    sys.stdin.readline()
    respond({"node_cpu_ms": [estimate(samples, 1)], "estimated_ms": estimate(samples, cores)})


def measure_nodes(pids: list[int]) -> None:
    before = {pid: cpu_ms(pid) for pid in pids}
    respond(None)
    sys.stdin.readline()
    time.sleep(CLEANUP_S)
    respond({"node_cpu_ms": [cpu_ms(pid) - before[pid] for pid in pids]})


if __name__ == "__main__":
    for request in map(json.loads, sys.stdin):
        if request["cores"]:
            measure_cores(request["pids"][0], request["cores"], request["skips_main_thread"])
        else:
            measure_nodes(request["pids"])
