"""Run one engine under a mixed load with faults, and fail unless what it uses levels off. Needs root.

Every run leaves its samples, its chart and the engine's log in build/soak.
"""

import argparse
import contextlib
import json
import os
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Iterator
from pathlib import Path

from benchmarks.soak import processes, samples, verdict
from benchmarks.soak.chart import soak_chart
from benchmarks.soak.load import DAEMON_JSON, Load
from benchmarks.soak.samples import Sample
from tests.support.audit import settled_without_leaks
from tests.support.engine import ROOT, Engine, running_engine
from tests.support.network.neighbour_host import standing_in
from tests.support.servers.registry import running_registry

OUTPUT = ROOT / "build/soak"
PAUSE_S_MIN = 1.0
"""Before each sample, so that workers end and the engine returns its free memory."""


class Soak:
    """Runs rounds of the load, paced by the CPU time that they use.

    Attributes:
        samples: One after each round.
        problems: Sentences about everything that went wrong.
    """

    def __init__(self, engine: Engine, load: Load) -> None:
        self._engine = engine
        self._load = load
        self._steps = 0
        self.samples: list[Sample] = []
        self.problems: list[str] = []

    def run(self, seconds: float, cores: float) -> None:
        """Run for a time with a share of one core, for engine, containers and clients together."""
        assert self._engine.process is not None
        began = time.monotonic()
        cpu_before = processes.family_cpu_seconds()
        while (elapsed := time.monotonic() - began) < seconds:
            self._load.kills_all_helpers = elapsed < seconds / 3
            self._round()
            if self._engine.process.poll() is not None:
                self.problems.append(f"the engine has ended with {self._engine.process.returncode}")
                return
            processes.reap_orphans((self._engine.process.pid,))
            cpu_seconds = processes.family_cpu_seconds() - cpu_before
            time.sleep(max(PAUSE_S_MIN, began + cpu_seconds / cores - time.monotonic()))
            progress = {
                "seconds": time.monotonic() - began,
                "cpu_seconds": cpu_seconds,
                "steps": self._steps,
                "failed_steps": len(self.problems),
            }
            self.samples.append(progress | samples.take(self._engine, self._load.starts))
            samples.write(OUTPUT / "samples.csv", self.samples)

    def _round(self) -> None:
        """Run the steps of a round. A failure does not end the run, whose other results are still of use."""
        for step in self._load.next_round():
            self._steps += 1
            try:
                step()
            except Exception as error:
                self.problems.append(f"round {len(self.samples) + 1}, {step.__name__}: {error!r:.500}")
                traceback.print_exc()

    def audit(self) -> None:
        """Compare kernel and disk with the log, and check the log itself."""
        try:
            self._engine.cli("stop", "sickly", "victim")  # They may be waiting for a restart.
            settled_without_leaks(self._engine)
        except AssertionError as error:
            self.problems.append(f"left over: {error}")
        if (verified := self._engine.replay("verify")).returncode:
            self.problems.append(f"the log does not verify: {verified.stdout}{verified.stderr}")
        if "Traceback" in self._engine.log.read_text(errors="replace"):
            self.problems.append(f"the engine has logged an exception: see {OUTPUT / 'engine.log'}")
        self.problems += self._engine.supervisor_failures() + self._engine.stalls()


@contextlib.contextmanager
def prepared_soak() -> Iterator[Soak]:
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="ishmael-soak-")))
        (folder / "daemon.json").write_text(json.dumps(DAEMON_JSON))
        (folder / "project").mkdir()
        engine = stack.enter_context(running_engine("--config-file", str(folder / "daemon.json")))
        stack.callback(shutil.copy, engine.log, OUTPUT / "engine.log")
        with standing_in(engine.name):
            registry = stack.enter_context(running_registry(folder / "registry"))
        load = Load(engine, registry, folder / "project")
        load.prepare()
        yield Soak(engine, load)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=verdict.FULL_MINUTES, help="shorter runs judge fewer measures")
    parser.add_argument("--cores", type=float, default=0.25, help="the CPU time that the whole test may use")
    parser.add_argument("--samples", type=Path, help="judge the samples of an earlier run, and run nothing")
    options = parser.parse_args()
    OUTPUT.mkdir(parents=True, exist_ok=True)
    problems: list[str] = []
    if options.samples:
        measured = samples.read(options.samples)
    else:
        if os.geteuid() != 0:
            parser.error("needs root")
        signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the engine is removed
        processes.adopt_orphans()
        with prepared_soak() as soak:
            soak.run(60 * options.minutes, options.cores)
            soak.audit()
        measured, problems = soak.samples, soak.problems
    if len(measured) < verdict.SAMPLES_MIN:
        problems.append(f"{len(measured)} rounds are too few to judge")
    else:
        (OUTPUT / "soak.svg").write_text(soak_chart(measured))
        print(verdict.table(measured))
        problems += [f"{finding.title} {finding.text}" for finding in verdict.judge(measured) if finding.has_failed]
    print("\n".join(f"FAILED: {problem}" for problem in problems) or "Passed.")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
