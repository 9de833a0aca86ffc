"""Measure Ishmael beside the dockerd and podman that are found. Needs root.

A run of all measures replaces benchmarks/results.json, and the figures in README.md and docs/performance.md. Every run
prints its table, and leaves its raw results in build/bench.json.
"""

import argparse
import contextlib
import datetime
import os
import platform
import random
import re
import resource
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from benchmarks.comparison import pages
from benchmarks.comparison.engines import ROOT, Contestant, Engine, find_cli, find_peers, ishmael, running_engine
from benchmarks.comparison.host import STOP_SIGNALS, BenchmarkError, cgroup_hierarchies
from benchmarks.comparison.measures import MEASURES, growth
from benchmarks.comparison.results import GROWTH, ISHMAEL, EngineResults, Machine, Results
from benchmarks.comparison.timing import wait_until_idle

LAST_RUN = ROOT / "build/bench.json"
ALL_MEASURES = [*MEASURES, GROWTH]


class Comparison:
    """Runs measures, and collects their results."""

    def __init__(self, contestants: list[Contestant], options: argparse.Namespace) -> None:
        self._contestants = contestants
        self._folder = options.folder.resolve()
        self._random = random.Random(0)
        self.results = Results(
            date=datetime.date.today().isoformat(),
            commit=output_of("git", "-C", str(ROOT), "describe", "--always", "--dirty"),
            machine=describe_machine(self._folder),
            rounds=options.rounds,
            containers=options.containers,
            growth_seconds=options.growth_seconds,
            engines={contestant.name: EngineResults() for contestant in contestants},
        )

    @contextlib.contextmanager
    def _recording_failure(self, engine_name: str, measure_name: str) -> Iterator[None]:
        try:
            yield
        except (BenchmarkError, OSError, subprocess.TimeoutExpired) as error:
            self.results.engines[engine_name].failures[measure_name] = str(error)
            say(f"  {engine_name} failed: {error}")

    def _record_versions(self, engine: Engine) -> None:
        self.results.engines[engine.name].versions = engine.versions
        if not self.results.clients:
            self.results.clients = {
                "docker": engine.docker("version", "--format", "{{.Client.Version}}"),
                "compose": engine.docker("compose", "version", "--short"),
            }
            self.results.cli_start_ms = round(find_cli().start_ms)

    def take_turns(self, name: str) -> None:
        """Run a measure on new engines. Their order changes, because one engine's work can slow down the next."""
        measure = MEASURES[name]
        with contextlib.ExitStack() as stack:
            work = {}
            for contestant in self._contestants:
                with self._recording_failure(contestant.name, name):
                    engine = stack.enter_context(running_engine(contestant, self._folder))
                    self._record_versions(engine)
                    rounds = measure.work(engine)
                    if measure.warms_up:
                        next(rounds)
                    work[engine.name] = rounds
            wait_until_idle(2)
            deadline = time.monotonic() + measure.limit_s * self.results.rounds
            for _ in range(measure.steps * max(1, round(measure.rounds * self.results.rounds))):
                for engine_name in self._random.sample(list(work), len(work)):
                    results = self.results.engines[engine_name]
                    if name not in results.failures:
                        with self._recording_failure(engine_name, name):
                            for metric, value in next(work[engine_name]).items():
                                results.samples.setdefault(metric, []).append(round(value, 3))
                if time.monotonic() > deadline:
                    break

    def grow(self) -> None:
        """Measure growth with one engine after the other, because they share the kernel's limits, such as pid_max."""
        for contestant in self._contestants:
            wait_until_idle(15)  # The kernel is still removing the previous engine's namespaces.
            with self._recording_failure(contestant.name, GROWTH), running_engine(contestant, self._folder) as engine:
                self._record_versions(engine)
                for running, samples in growth(engine, self.results.containers, self.results.growth_seconds):
                    say(f"  {engine.name}: {running} containers")
                    self.results.engines[engine.name].growth[running] = {
                        metric: [round(value, 3) for value in values] for metric, values in samples.items()
                    }


def say(message: str) -> None:
    print(message, file=sys.stderr, flush=True)


def output_of(*command: str) -> str:
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()


def describe_machine(folder: Path) -> Machine:
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    return Machine(
        processor=model[1] if model else platform.machine(),
        cores=len(os.sched_getaffinity(0)),
        memory_gib=round(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30),
        system=platform.freedesktop_os_release()["PRETTY_NAME"],
        kernel=platform.release(),
        cgroup_version=2 if cgroup_hierarchies()[0].filesystem == "cgroup2" else 1,
        filesystem=output_of("findmnt", "--noheadings", "--output=FSTYPE", f"--target={folder}"),
        load=round(os.getloadavg()[0], 1),
    )


def checkout(argument: str) -> Contestant:
    name, _, path = argument.partition("=")
    if not name or not path or not Path(path, ".venv/bin/python").exists():
        raise argparse.ArgumentTypeError("expected NAME=PATH, of a checkout in which `make setup` has run")
    return ishmael(name, Path(path).resolve())


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.comparison", description=__doc__)
    add = parser.add_argument
    add("--measures", nargs="+", choices=ALL_MEASURES, default=ALL_MEASURES, metavar="NAME", help="of: %(choices)s")
    add("--rounds", type=float, default=1, metavar="FACTOR", help="multiplies each measure's rounds and time limit")
    add("--containers", type=int, default=1000, metavar="COUNT", help="where growth ends (%(default)s)")
    add("--growth-seconds", type=float, default=120, metavar="SECONDS", help="each engine's time for it (%(default)s)")
    add("--checkout", type=checkout, action="append", default=[], metavar="NAME=PATH",
        help="also measure another checkout of Ishmael; it is left out of the pages")  # fmt: skip
    add("--no-peers", action="store_true", help="leave dockerd and podman out, and the pages as they are")
    add("--folder", type=Path, default=Path("/var/tmp"), help="where the engines keep their data (%(default)s)")
    add("--pages-only", action="store_true", help="measure nothing; write the pages from benchmarks/results.json")
    options = parser.parse_args()
    if not 10 <= options.containers <= 1000:
        parser.error("--containers must be between 10 and 1000: a bridge has 1023 ports")
    if os.geteuid() != 0 and not options.pages_only:
        parser.error("starting the engines needs root")
    return options


def interrupt(number: int, _frame: object) -> None:
    """End the run. Further signals are ignored, so that the hosts are removed completely."""
    for stop_signal in STOP_SIGNALS:
        signal.signal(stop_signal, signal.SIG_IGN)
    sys.exit(128 + number)


def main() -> int:
    options = parse_options()
    if options.pages_only:
        pages.write(Results.read(pages.RESULTS))
        return 0
    for stop_signal in STOP_SIGNALS:
        signal.signal(stop_signal, interrupt)
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))  # as the engines' systemd units do

    peers = [] if options.no_peers else find_peers()
    contestants = [ishmael(ISHMAEL, ROOT), *peers, *options.checkout]
    comparison = Comparison(contestants, options)
    results = comparison.results
    if len(results.engines) < len(contestants):
        sys.exit("two engines have the same name")
    say(f"engines: {', '.join(results.engines)}")
    began = time.monotonic()
    for name in dict.fromkeys(options.measures):
        say(f"[{time.monotonic() - began:3.0f} s] {name}")
        if name == GROWTH:
            comparison.grow()
        else:
            comparison.take_turns(name)
        results.write(LAST_RUN)
    print(pages.full_table(results))

    has_failures = any(engine.failures for engine in results.engines.values())
    if peers and set(options.measures) == set(ALL_MEASURES):
        for contestant in options.checkout:
            del results.engines[contestant.name]
        results.write(pages.RESULTS)
        pages.write(results)
        say(f"[{time.monotonic() - began:3.0f} s] wrote benchmarks/results.json and the pages")
    return int(has_failures)


if __name__ == "__main__":
    sys.exit(main())
