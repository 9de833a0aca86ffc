"""Takes other people's Compose files through `docker upgrade`, with a bad release and a good one.

Each file gets a throw-away host, on which it keeps its own paths, and one of the variations. The bad release overwrites
every writable mount, and then crashes or stays up without its ports. After its rollback each mount must have its
earlier files, unless it is a system path or a label leaves it out, and the result says so. The good release must be
kept. A refusal must name a path, and its advice is followed once.
"""

import argparse
import contextlib
import enum
import itertools
import json
import os
import random
import re
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import msgspec

from tests.corpus import taming
from tests.corpus.cases import Case, Kind, find_cases
from tests.corpus.host import isolated_host
from tests.corpus.looking import containers
from tests.corpus.sources import LABEL, ROWS, SYSTEM_FOLDERS, Source, contents_by_use, find_sources, is_named, losses
from tests.corpus.stand_ins import load_release
from tests.corpus.variations import TARGET, Variation, VariedProject
from tests.corpus.worker import Setup, Worker, serve
from tests.support.clients.cli_plugins import write_cli_plugins
from tests.support.engine import ROOT
from tests.support.servers.registry import find_plugins, tool

DAMAGE = rf"""
awk '$4 ~ /^rw/ && $2 !~ /^\/(proc|sys|dev|$)(\/|$)/ {{print $2}}' /proc/mounts | while read -r mount; do
    mount=$(printf %b "$(echo "$mount" | sed 's/\\/&0/g')")
    case $mount in /etc/hosts|/etc/hostname|/etc/resolv.conf) continue;; esac
    for file in "$mount/{ROWS}" "$mount/new"; do echo damaged >"$file"; done
    [ ! -f "$mount" ] || echo damaged >"$mount"
done 2>/dev/null
"""
ADVICE = re.compile(rf"(?i)give (\S+) the label `{re.escape(LABEL)}: ([^`]+)`")
NEIGHBOUR = "neighbour-files-1"
"""The container of a second project."""
_POLL_S = 0.01


class Ending(enum.StrEnum):
    PASSED = "passed"
    ADVISED = "passed after a refusal"
    NOT_COVERED = "not covered"
    NOT_STARTED = "did not start"
    FAILED = "failed"


class UpgradeWorker(Worker):
    """Takes one case, with the variation that is its process's last argument. It observes only `ending`."""

    def __init__(self, setup: Setup) -> None:
        for folder in SYSTEM_FOLDERS:
            os.makedirs(folder, exist_ok=True)
        super().__init__(setup)
        config = Path.home() / ".docker"
        write_cli_plugins(config)
        (config / "cli-plugins/docker-compose").symlink_to(setup.clients["docker-compose"])
        self._variation = Variation(sys.argv[-1])
        self._folder = self._variation.project_folder

    def _compose(self, case: Case) -> None:
        self._outcome.seen["ending"] = Ending.NOT_STARTED
        if (model := self._resolve(case)) is None or not self._deploy(case, model):
            return
        self._outcome.seen["ending"] = Ending.PASSED
        try:
            self._exercise(case.name)
        except AssertionError as error:
            self._outcome.seen["ending"], self._outcome.error = Ending.FAILED, str(error)

    def _deploy(self, case: Case, model: dict[str, Any]) -> bool:
        """Start the project with its variation, and fill its mounts. Return whether it has started."""
        moved = json.dumps(model).replace(str(Path(self._setup.files, case.path).parent), str(self._folder))
        self._model = json.loads(moved)
        self._folder.mkdir(parents=True, exist_ok=True)
        needs = taming.tame_project(self._model, keeps_paths=True)
        self._services = self._model["services"]
        for service in self._services.values():
            service["pull_policy"] = "never"
        # A service that waits for another might never run its bad release.
        independent = sorted(name for name, service in self._services.items() if not service.get("depends_on"))
        with_mounts = [name for name in independent if self._services[name].get("volumes")]
        self._chosen = random.Random(case.name).choice(with_mounts or independent or sorted(self._services))
        self._project = VariedProject(self._variation, self._services, self._chosen)
        self._project.apply()
        self._provide(needs)
        self._write_compose_file()
        if self._run("compose", "up", "--detach").returncode or not self._victims():
            return False
        if self._project.shared:
            self._start_neighbour(self._project.shared)
        for source in self._sources():
            source.fill()
        return True

    def _start_neighbour(self, shared: Path) -> None:
        service = {"image": "stand-in:plain", "pull_policy": "never", "volumes": [f"{shared}:/shared"]}
        file = Path("/srv/neighbour/compose.yaml")
        file.parent.mkdir()
        file.write_text(json.dumps({"services": {"files": service}}))
        self._client("docker", "compose", "--file", str(file), "up", "--detach").check_returncode()

    def _write_compose_file(self) -> None:
        (self._folder / "compose.yaml").write_text(json.dumps(self._model))

    def _run(self, command: str, *words: str) -> subprocess.CompletedProcess[str]:
        return self._client("docker", command, "--file", str(self._folder / "compose.yaml"), *words)

    def _containers(self) -> dict[str, Any]:
        return {
            name: container
            for name, container in containers(self._daemon).items()
            if _label(container, "project") == self._model["name"] and _label(container, "service") in self._services
        }

    def _victims(self) -> dict[str, Any]:
        """Return the containers of the service that gets the variation and the bad release."""
        by_name = self._containers()
        return {name: by_name[name] for name in by_name if _label(by_name[name], "service") == self._chosen}

    def _sources(self) -> list[Source]:
        return find_sources(self._daemon, self._containers(), self._services)

    def _is_shared(self, source: Source) -> bool:
        shared = self._project.shared
        return shared is not None and (source.path.is_relative_to(shared) or shared.is_relative_to(source.path))

    def _follow_advice(self, refusal: str) -> None:
        """Add the labels that a refusal suggests. It may leave out only system paths, and what others use too."""
        self._outcome.seen["ending"] = Ending.ADVISED
        self._outcome.error = " ".join(refusal.split())[-600:]
        sources = self._sources()
        assert any(source.is_named_in(refusal) for source in sources), f"The refusal names no path: {refusal}"
        for service, label in reversed(ADVICE.findall(refusal)):  # The first label saves what can be saved.
            self._services[service].setdefault("labels", {})[LABEL] = label
        for earlier, source in zip(sources, self._sources(), strict=True):
            if source.is_left_out and not earlier.is_left_out:
                assert source.is_system or self._is_shared(source), f"{source.path} can only be left out: {refusal}"
        self._write_compose_file()

    def _check_accident_is_named(self, done: subprocess.CompletedProcess[str]) -> None:
        (source,) = (source for source in self._sources() if any(path == TARGET for _, path in source.uses))
        is_clear = source.is_named_in(output_of(done)) or is_named(TARGET, output_of(done))
        assert done.returncode == 1 and is_clear, f"{source.path} is not refused by its name: {output_of(done)}"

    def _exercise(self, name: str) -> None:
        chance = random.Random(name)
        victim = next(iter(self._victims().values()))
        image = victim["Config"]["Image"]
        others = {container["Config"]["Image"] for container in self._containers().values()} - {image}
        others = others if chance.random() < 0.5 else set()
        has_port = victim["State"]["Running"] and any(
            port.endswith("/tcp") for port in victim["HostConfig"]["PortBindings"] or ()
        )
        for other in others:
            load_release(self._daemon, other, DAMAGE)
        load_release(
            self._daemon, image, DAMAGE + ("STAND_IN_PORTS=" if has_port and chance.random() < 0.5 else "exit 1")
        )
        self._check_rollback()

        for changed in (image, *others):
            load_release(self._daemon, changed, "# good")
        self._check_update()
        done = self._run("upgrade")
        assert done.returncode == 0 and "is up to date" in done.stdout, output_of(done)

        if self._project.has_accident:
            load_release(self._daemon, image, "# next")
            before = _ids_and_states(self._victims())
            with self._project.accident():
                done = self._run("upgrade")
            assert _ids_and_states(self._victims()) == before, f"{TARGET} was started empty: {output_of(done)}"
            self._check_accident_is_named(done)
            self._check_update()

    def _check_rollback(self, *, may_be_refused: bool = True) -> None:
        states, sources = _ids_and_states(containers(self._daemon)), self._sources()
        before = contents_by_use(sources, times=True)
        with _watching(sources) as damaged:
            done = self._run("upgrade", "--timeout=4s")
        output, after = output_of(done), contents_by_use(self._sources(), times=True)
        if done.returncode == 1 and may_be_refused:
            assert after == before, f"A refusal has changed data: {output}"
            self._follow_advice(output)
            self._check_rollback(may_be_refused=False)
            return
        assert done.returncode == 3, output
        assert _ids_and_states(containers(self._daemon)) == states, output
        victims = self._victims().keys()
        spared = [source.path for source in sources if source.writers & victims and source.path not in damaged]
        assert not spared, f"The bad release has not damaged {spared}, so its rollback proves nothing: {output}"
        may_be_lost = [source.path for source in sources if source.is_system or source.is_left_out]
        result = output.rpartition("Rolling back.")[2]
        problems = list(losses(sources, before, after, result, may_be_lost))
        went_back = [source for source in sources if source.writers and source.path not in may_be_lost]
        if any(map(self._is_shared, went_back)) and not is_named(NEIGHBOUR, result):
            problems.append(f"The writes of {NEIGHBOUR} went back, and the output does not name it")
        assert not problems, "\n".join([*problems, output])

    def _check_update(self) -> None:
        images = {container["Image"] for container in self._victims().values()}
        before = contents_by_use(self._sources(), times=False)
        done = self._run("upgrade")
        assert done.returncode == 0 and "was updated" in done.stdout, output_of(done)
        assert images.isdisjoint(container["Image"] for container in self._victims().values()), output_of(done)
        assert contents_by_use(self._sources(), times=False) == before, f"Data has changed: {output_of(done)}"


def output_of(done: subprocess.CompletedProcess[str]) -> str:
    """Return what a command has printed, without the progress of Compose."""
    return re.sub(r"(?m)^ (Container|Network|Volume) .*\n", "", done.stdout + done.stderr)


def _label(container: Any, key: str) -> str:
    return str(container["Config"]["Labels"].get(f"com.docker.compose.{key}", ""))


def _ids_and_states(by_name: dict[str, Any]) -> dict[str, object]:
    return {name: (container["Id"], container["State"]["Status"]) for name, container in by_name.items()}


@contextlib.contextmanager
def _watching(sources: list[Source]) -> Iterator[set[Path]]:
    """Collect the paths of the sources that are damaged at some time during the block."""
    damaged: set[Path] = set()
    has_ended = threading.Event()

    def watch() -> None:
        while not has_ended.wait(_POLL_S):
            for source in sources:
                with contextlib.suppress(OSError):  # The rollback is replacing it.
                    if source.rows.read_bytes() == b"damaged\n":
                        damaged.add(source.path)

    with ThreadPoolExecutor(1) as pool:
        watcher = pool.submit(watch)
        try:
            yield damaged
        finally:
            has_ended.set()
        watcher.result()


def run_share(
    module: str, cases: Iterator[tuple[Case, Variation]], files: Path, endings: Counter[str], count: int
) -> None:
    """Run one case after the other, each on a new host, until `count` of all have started."""
    clients = {name: os.path.realpath(path) for name, path in (find_plugins() | {"docker": tool("docker")}).items()}
    daemon = [sys.executable, "-m", "engine", "--upgrade-observation=1", "--upgrades-kept=0"]
    setup = msgspec.json.encode(Setup(daemon, str(ROOT), clients, str(files))).decode()
    visible = [files, *(Path(client).parent for client in clients.values())]
    while endings.total() - endings[Ending.NOT_STARTED] < count and (drawn := next(cases, None)):
        case, variation = drawn
        began = time.monotonic()
        with isolated_host([sys.executable, "-m", module, setup, variation], visible) as worker:
            worker.stdin.write(msgspec.json.encode(case) + b"\n")
            worker.stdin.flush()
            line = worker.stdout.readline()
        outcome = json.loads(line) if line else {"seen": {"ending": Ending.FAILED}, "error": "The worker has crashed."}
        ending = outcome["seen"]["ending"]
        endings[ending] += 1
        title = f"{case.name} {case.path} ({variation}, {time.monotonic() - began:.0f} s): {ending}"
        print(title, "" if ending == Ending.PASSED else outcome["error"], flush=True)


def main(module: str, description: str) -> int:
    parser = argparse.ArgumentParser(prog=f"python -m {module}", description=description)
    parser.add_argument("files", type=Path, help="a folder with one subfolder for each repository")
    parser.add_argument("--count", type=int, default=200, help="how many projects must start")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--jobs", type=int, default=1, help="the number of engines that share the cases")
    parser.add_argument("--only", nargs="+", help="the names of cases")
    parser.add_argument(
        "--variations", nargs="+", type=Variation, choices=Variation, default=list(Variation), help="taken in turns"
    )
    arguments = parser.parse_args()
    found = sorted(
        {case for case in find_cases(arguments.files) if case.kind is Kind.COMPOSE}, key=lambda case: case.name
    )
    random.Random(arguments.seed).shuffle(found)
    chosen = [case for case in found if not arguments.only or case.name in arguments.only]
    cases = zip(chosen, itertools.cycle(arguments.variations))
    endings: Counter[str] = Counter()
    with ThreadPoolExecutor(arguments.jobs) as pool:
        shares = [
            pool.submit(run_share, module, cases, arguments.files.resolve(), endings, arguments.count)
            for _ in range(arguments.jobs)
        ]
        for share in shares:
            share.result()
    print(", ".join(f"{endings[ending]} {ending}" for ending in Ending))
    return int(endings[Ending.FAILED] > 0 or not endings[Ending.PASSED])


if __name__ == "__main__":
    if sys.argv[1:] and sys.argv[1].startswith("{"):
        serve(UpgradeWorker)
    else:
        sys.exit(main("tests.corpus.upgrades", __doc__))
