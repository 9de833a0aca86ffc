"""`python -m tests.simulation SEED` repeats one seed and prints its events. `--count N [--first SEED --jobs N]` runs
many.

Exit status 1 if anything was wrong. The failed seeds are printed; each can be repeated exactly.
"""

import argparse
import concurrent.futures
import gc
import os
import sys
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.simulation", description=__doc__)
    parser.add_argument("seed", nargs="*", type=int)
    parser.add_argument("--count", type=int, default=0, help="how many seeds, from --first on")
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--jobs", type=int, default=1, help="so many processes at once")
    parser.add_argument("--keep", type=Path, help="copy the log of the (last) seed here")
    parser.add_argument("--swarm", action="store_true", help="several engines that form a swarm")
    parser.add_argument("--services", action="store_true", help="a swarm that runs services")
    parser.add_argument("--trouble", action="store_true", help="a swarm whose disks, addresses and clocks are changed")
    parser.add_argument("--timing", action="store_true", help="a swarm with wrong clocks and slow managers")
    parser.add_argument("--space", action="store_true", help="an engine that frees space on its disk")
    arguments = parser.parse_args()
    if os.environ.get("PYTHONHASHSEED") != "0":
        # Sets of strings have another order in each process, so a seed would not be reproducible.
        command = [sys.executable, "-m", "tests.simulation", *sys.argv[1:]]
        os.execve(sys.executable, command, {**os.environ, "PYTHONHASHSEED": "0"})
    seeds = arguments.seed or range(arguments.first, arguments.first + arguments.count)
    started_at, failed, done, lives, events, requests = time.monotonic(), [], 0, 0, 0, 0
    for outcome in outcomes(seeds, arguments.jobs, arguments.keep, arguments):
        done, lives = done + 1, lives + outcome.lives
        events, requests = events + outcome.events, requests + outcome.requests
        if arguments.seed:
            print(*outcome.story, sep="\n")
        if outcome.wrong:
            failed.append(outcome.seed)
            print(f"seed {outcome.seed}:", *dict.fromkeys(outcome.wrong), sep="\n  ", flush=True)
    print(
        f"{done} seeds in {time.monotonic() - started_at:.0f} s: {lives} lives, {requests} requests, {events} events; "
        f"{len(failed)} failed {failed[:20]}"
    )
    return 1 if failed else 0


def outcomes(seeds: Iterable[int], jobs: int, keep: Path | None, kind: argparse.Namespace) -> Iterator[Any]:
    """Yield the outcome of each seed, in order; with several jobs from other processes."""
    # Imported here, after the process has its hash seed.
    if kind.trouble:
        from tests.simulation.swarm.trouble import run
    elif kind.timing:
        from tests.simulation.swarm.timing import run
    elif kind.services:
        from tests.simulation.swarm.services import run
    elif kind.swarm:
        from tests.simulation.swarm.simulation import run
    elif kind.space:
        from tests.simulation.space import run
    else:
        from tests.simulation.simulation import run

    gc.freeze()  # the collector would take an eighth of the time
    gc.set_threshold(50_000, 5, 5)
    if jobs == 1:
        yield from (run(seed, keep=keep) for seed in seeds)
        return
    with concurrent.futures.ProcessPoolExecutor(jobs) as others:
        try:
            yield from others.map(run, seeds)
        finally:
            others.shutdown(cancel_futures=True)


if __name__ == "__main__":
    sys.exit(main())
