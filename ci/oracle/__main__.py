"""Checks COUNT generated statements, one for each seed from FIRST_SEED. The exit status is 1 if one differed or ended in INTERNAL."""

import argparse
import collections
import contextlib
import dataclasses
import sys

from beside_postgres import postgres

from oracle.checks import Case
from oracle.engines import engines_of, servers
from oracle.run import summary, verdicts
from oracle.shrink import describe, gist, shrink


def main() -> int:
    parser = argparse.ArgumentParser(prog="oracle", description=__doc__)
    parser.add_argument("first_seed", type=int, metavar="FIRST_SEED")
    parser.add_argument("count", type=int, metavar="COUNT")
    parser.add_argument("--postgres", action="store_true", help="check the PostgreSQL port against a real PostgreSQL")
    parser.add_argument("--processes", type=int, default=1, help="statements that run at a time")
    parser.add_argument("--shrink", type=int, default=20, metavar="N", help="shrink the first N differences of each check; print later ones as they are")
    parser.add_argument("--refusals", action="store_true", help="also shrink the first refusal with each message")
    options = parser.parse_args()
    judged = []
    seen: collections.Counter[str] = collections.Counter()
    with servers() as ours, postgres() if options.postgres else contextlib.nullcontext("") as url:
        started = dataclasses.replace(ours, reference_url=url)
        engines = engines_of(started)
        for seed, verdict in verdicts(started, range(options.first_seed, options.first_seed + options.count), options.processes):
            judged.append((seed, verdict))
            seen[gist(verdict.cause)] += 1
            is_shrunk = seen[gist(verdict.cause)] <= (options.shrink if verdict.outcome == "differed" else min(options.shrink, 1))
            if verdict.is_failure or (options.refusals and is_shrunk and verdict.cause):
                case = Case.of(seed, options.postgres)
                print(f"seed {seed} {describe(*(shrink(engines, case, verdict) if is_shrunk else (case, verdict)))}\n", flush=True)
    print(summary(judged))
    return int(any(verdict.is_failure for _, verdict in judged))


sys.exit(main())
