"""Takes other people's Compose files through `docker upgrade`, with a bad release and a good one.

The bad release overwrites every writable mount, and then crashes or stays up without its ports. It must be rolled back
with all data equal, and the good one must be kept. If a run is refused, its advice is followed once.
"""

from __future__ import annotations

import argparse
import enum
import json
import os
import random
import re
import sys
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
from tests.corpus.stand_ins import load_release
from tests.corpus.worker import Setup, Worker, serve
from tests.support.clients.cli_plugins import write_cli_plugins
from tests.support.engine import ROOT
from tests.support.servers.registry import find_plugins, tool
from tests.support.trees import describe_tree

FOLDER = Path(taming.REDIRECTED + taming.PROJECT)
"""The tamed binds of a project's own folders lie here, and so does its Compose file."""
DAMAGE = """
awk '$4 ~ /^rw/ && $2 !~ /^\\/(proc|sys|dev|$)/ {print $2}' /proc/mounts | while read -r mount; do
    [ ! -d "$mount" ] || for file in "$mount/rows" "$mount/new"; do echo damaged >"$file"; done
done 2>/dev/null
"""
ADVICE = re.compile(r"(?i)give (\S+) the label `ishmael\.snapshot: (\S+)`")


class Ending(enum.StrEnum):
    PASSED = "passed"
    ADVISED = "passed after a refusal"
    NOT_STARTED = "did not start"
    FAILED = "failed"


class UpgradeWorker(Worker):
    """Its outcomes have only the observation `ending`."""

    def __init__(self, setup: Setup) -> None:
        super().__init__(setup)
        config = Path.home() / ".docker"
        write_cli_plugins(config)
        (config / "cli-plugins/docker-compose").symlink_to(setup.clients["docker-compose"])

    def _compose(self, case: Case) -> None:
        self._outcome.seen["ending"] = Ending.NOT_STARTED
        if (model := self._resolve(case)) is None:
            return
        relative = json.dumps(model).replace(str(Path(self._setup.files, case.path).parent), taming.PROJECT)
        self._model = json.loads(relative)
        self._provide(taming.tame_project(self._model))
        for service in self._model["services"].values():
            service["pull_policy"] = "never"
        self._write_compose_file()
        if self._run("compose", "up", "--detach").returncode:
            return
        try:
            self._outcome.seen["ending"] = self._exercise(case.name)
        except AssertionError as error:
            self._outcome.seen["ending"], self._outcome.error = Ending.FAILED, str(error)
        self._daemon.request("DELETE", f"/upgrades/{case.name}")

    def _write_compose_file(self) -> None:
        FOLDER.mkdir(parents=True, exist_ok=True)
        (FOLDER / "compose.yaml").write_text(json.dumps(self._model))

    def _run(self, command: str, *words: str) -> Any:
        return self._client("docker", command, "--file", str(FOLDER / "compose.yaml"), *words)

    def _exercise(self, name: str) -> Ending:
        chance = random.Random(name)
        before = containers(self._daemon)
        victim = chance.choice([container for _, container in sorted(before.items()) if is_of_project(container)])
        image = victim["Config"]["Image"]
        has_port = victim["State"]["Running"] and any(
            port.endswith("/tcp") for port in victim["HostConfig"]["PortBindings"] or ()
        )
        folders = self._fill_writable_mounts(before)
        data = {folder: describe_tree(folder) for folder in folders}
        ending = Ending.PASSED
        try:
            load_release(
                self._daemon, image, DAMAGE + ("STAND_IN_PORTS=" if has_port and chance.random() < 0.5 else "exit 1")
            )
            done = self._run("upgrade", "--timeout=4s")
            if done.returncode == 1:
                ending, self._outcome.error = (
                    Ending.ADVISED,
                    done.stdout.partition(" was not updated.\n")[2].partition("\n")[0],
                )
                for service, label in reversed(ADVICE.findall(done.stdout)):  # The first label saves what can be saved.
                    self._model["services"][service].setdefault("labels", {})["ishmael.snapshot"] = label
                assert {folder: describe_tree(folder) for folder in folders} == data, done.stdout
                self._write_compose_file()  # A service may have a bind of its folder.
                data = {folder: describe_tree(folder) for folder in folders}
                done = self._run("upgrade", "--timeout=4s")
            assert done.returncode == 3, done.stdout + done.stderr[-500:]
            left_out = re.findall(r"(\S+) \(by its label\)", done.stdout)
            changed = [
                folder for folder in folders if describe_tree(folder) != data[folder] and str(folder) not in left_out
            ]
            assert not changed, f"{changed} has changed: {done.stdout}"
            assert _ids_and_states(containers(self._daemon)) == _ids_and_states(before), done.stdout

            load_release(self._daemon, image, f"# {self._model['name']}")
            done = self._run("upgrade")
            assert done.returncode == 0 and "was updated" in done.stdout, done.stdout + done.stderr[-500:]
            assert containers(self._daemon)[victim["Name"].removeprefix("/")]["Image"] != victim["Image"]
            done = self._run("upgrade")
            assert done.returncode == 0 and "is up to date" in done.stdout, done.stdout
        finally:
            load_release(self._daemon, image, "")
        return ending

    def _fill_writable_mounts(self, by_name: dict[str, Any]) -> set[Path]:
        """Give each writable volume and folder a file that any user can overwrite, and return their paths."""
        mounts = (mount for container in by_name.values() if is_of_project(container) for mount in container["Mounts"])
        sources = {Path(mount["Source"]) for mount in mounts if mount["RW"] and mount["Type"] in ("bind", "volume")}
        folders = {source for source in sources if source.is_dir() and not source.is_relative_to("/dev")}
        for folder in folders:
            (folder / "rows").write_text("orders\n")
            (folder / "rows").chmod(0o666)
        return folders


def is_of_project(container: Any) -> bool:
    return "com.docker.compose.service" in container["Config"]["Labels"]


def _ids_and_states(by_name: dict[str, Any]) -> dict[str, object]:
    return {name: (container["Id"], container["State"]["Status"]) for name, container in by_name.items()}


def run_share(module: str, cases: Iterator[Case], files: Path, endings: Counter[str], count: int) -> None:
    """Give cases to one engine, until `count` of all have started."""
    clients = {name: os.path.realpath(path) for name, path in (find_plugins() | {"docker": tool("docker")}).items()}
    daemon = [sys.executable, "-m", "engine", "--deployment-observation=1", "--deployments-kept=0"]
    setup = msgspec.json.encode(Setup(daemon, str(ROOT), clients, str(files))).decode()
    command = [sys.executable, "-m", module, setup]
    with isolated_host(command, [files, *(Path(client).parent for client in clients.values())]) as worker:
        while endings.total() - endings[Ending.NOT_STARTED] < count and (case := next(cases, None)):
            worker.stdin.write(msgspec.json.encode(case) + b"\n")
            worker.stdin.flush()
            outcome = json.loads(worker.stdout.readline())
            ending = outcome["seen"]["ending"]
            endings[ending] += 1
            print(f"{case.name} {case.path}: {ending}", "" if ending == Ending.PASSED else outcome["error"], flush=True)


def main(module: str, description: str) -> int:
    parser = argparse.ArgumentParser(prog=f"python -m {module}", description=description)
    parser.add_argument("files", type=Path, help="a folder with one subfolder for each repository")
    parser.add_argument("--count", type=int, default=200, help="how many projects must start")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--jobs", type=int, default=1, help="the number of engines that share the cases")
    parser.add_argument("--only", nargs="+", help="the names of cases")
    arguments = parser.parse_args()
    found = sorted(
        {case for case in find_cases(arguments.files) if case.kind is Kind.COMPOSE}, key=lambda case: case.name
    )
    random.Random(arguments.seed).shuffle(found)
    cases = iter([case for case in found if not arguments.only or case.name in arguments.only])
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
    if sys.argv[-1].startswith("{"):
        serve(UpgradeWorker)
    else:
        sys.exit(main("tests.corpus.upgrades", __doc__))
