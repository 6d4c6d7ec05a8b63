"""Judges a range of seeds, and reports on it."""

import collections
import concurrent.futures
import functools
import multiprocessing
from collections.abc import Iterable, Iterator

from oracle.checks import SEEDS_PER_TABLES, Case, Verdict, judge
from oracle.engines import Servers, engines_of
from oracle.shrink import gist

OUTCOMES = ["returned rows", "were empty", "were refused", "differed", "ended in INTERNAL"]


def judge_seeds(servers: Servers, seeds: Iterable[int]) -> list[tuple[int, Verdict]]:
    engines = engines_of(servers)
    return [(seed, judge(engines, Case.of(seed, bool(servers.reference_url)))) for seed in seeds]


def verdicts(servers: Servers, seeds: range, processes: int) -> Iterator[tuple[int, Verdict]]:
    blocks = [seeds[at : at + SEEDS_PER_TABLES] for at in range(0, len(seeds), SEEDS_PER_TABLES)]
    # gRPC does not survive a fork.
    with concurrent.futures.ProcessPoolExecutor(processes, multiprocessing.get_context("spawn")) as pool:
        for block in pool.map(functools.partial(judge_seeds, servers), blocks):
            yield from block


def summary(judged: Iterable[tuple[int, Verdict]]) -> str:
    """The count of each outcome, cause and note, with the first seeds that had it."""
    seeds: dict[str, dict[str, list[int]]] = {heading: collections.defaultdict(list) for heading in [*OUTCOMES, "notes"]}
    for seed, verdict in judged:
        seeds[verdict.outcome][gist(verdict.cause)].append(seed)
        for note in verdict.notes:
            seeds["notes"][gist(note)].append(seed)
    lines = []
    for heading, causes in seeds.items():
        lines.append(f"{sum(map(len, causes.values())):7} {heading}" if heading in OUTCOMES else "Of those that returned rows or were empty:")
        for cause, some in sorted(causes.items(), key=lambda item: -len(item[1])):
            lines += [f"{len(some):11} {cause} (seeds {', '.join(map(str, some[:3]))})"] if cause else []
    return "\n".join(lines)
