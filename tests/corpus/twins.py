"""Runs cases on dockerd and on the engine, each on its own isolated host, and judges the outcomes."""

import contextlib
import copy
import enum
import os
import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec

from tests.corpus.cases import Case
from tests.corpus.host import isolated_host
from tests.corpus.subnets import explained_subnets
from tests.corpus.worker import Outcome, Setup
from tests.support.engine import ROOT
from tests.support.servers.device_host import PROGRAMS
from tests.support.servers.dockerd import peer_environment, version_of
from tests.support.servers.registry import TOOLS, find_plugins, tool
from tests.twin.differences import Difference, Match, as_text, difference_list, differences
from tests.twin.inside import parse_probes
from tests.twin.twins import find_peer, major_version, peer_flags

DEPENDS_ON = "com.docker.compose.depends_on"
_FROM_MAPS = (("Config", "Env"), *(("HostConfig", key) for key in ("Binds", "ExtraHosts", "Mounts", "Ulimits")))
"""Lists that the clients make from maps, in any order."""


class Verdict(enum.StrEnum):
    SAME = "same"
    REFUSED = "refused by both"
    DIFFERENT = "different"
    INVALID = "not valid for the client"


class Result(msgspec.Struct, frozen=True):
    """The outcomes of one case. It is saved, so that a changed comparison needs no new run."""

    case: Case
    docker: Outcome
    ishmael: Outcome

    def unlisted(self, matches: Sequence[Match]) -> list[tuple[str, Difference]]:
        """Return the differences that no pattern accepts, each with its step and subject."""
        found = []
        for key, docker in self.docker.seen.items():
            place, _, topic = key.rpartition(": ")
            for difference in differences(topic, *self._values(topic, docker, self.ishmael.seen.get(key))):
                if not any(match.covers(difference, [self.case.text]) for match in matches):
                    found.append((place, difference))
            if found and topic == "corpus.exit code" and docker != self.ishmael.seen.get(key):
                break  # The later steps differ because of this one.
        return found

    def _values(self, topic: str, docker: Any, ishmael: Any) -> tuple[Any, Any]:
        if topic == "corpus.subnets" and ishmael is not None:
            chosen, earlier = self.ishmael.chosen, self.ishmael.chosen_earlier
            return explained_subnets(docker.split(), ishmael.split(), chosen=chosen, chosen_earlier=earlier)
        return _comparable(topic, docker), _comparable(topic, ishmael)

    def verdict(self, matches: Sequence[Match]) -> Verdict:
        if not self.docker.is_valid and not self.ishmael.is_valid:
            return Verdict.INVALID
        if self.unlisted(matches):
            return Verdict.DIFFERENT
        return Verdict.REFUSED if len(self.docker.seen) == 1 else Verdict.SAME


def accepted_matches() -> list[Match]:
    """Return the patterns of differences.toml for the dockerd and the runc that will run."""
    runc = float(".".join(version_of(tool("runc")).split(".")[:2]))
    return difference_list().matches({"dockerd": major_version(find_peer()), "runc": runc})


def _comparable(topic: str, value: Any) -> Any:
    """Return an observation in parts that patterns can name, without what differs between two runs of dockerd."""
    if topic == "exec" and value:
        probes = parse_probes(re.sub(r"\beth\d+", "eth", value))  # dockerd numbers the interfaces at random.
        return probes | {"names": {name: sorted(line.split()) for name, line in probes.get("names", {}).items()}}
    if topic == "build" and value:
        return value | {"ran": dict.fromkeys(value["ran"], True)}
    if topic == "state.containers.it" and value:
        value = copy.deepcopy(value)
        del value["ExecIDs"]  # It has a health check's probe while that runs.
        labels = value["Config"]["Labels"]
        labels[DEPENDS_ON] = sorted(labels.get(DEPENDS_ON, "").split(","))
        for holder, key in _FROM_MAPS:
            value[holder][key] = value[holder].get(key) and sorted(value[holder][key], key=as_text)
    return value


def run_cases(cases: Iterable[Case], files: Path, storage_driver: str, source: Path = ROOT) -> Iterator[Result]:
    """Give all cases in turn to one pair of daemons.

    Args:
        cases: Several pairs of daemons can share one iterator.
        files: The folder in which the cases were found.
        storage_driver: That of dockerd.
        source: The engine's source tree.
    """
    peer = Path(find_peer()).resolve()
    clients = {name: os.path.realpath(path) for name, path in find_plugins().items()}
    clients["docker"] = os.path.realpath(tool("docker"))
    *variables, path, libraries = peer_environment(Path(PROGRAMS), peer.parent, TOOLS, TOOLS.with_name("sbin"))
    variables.append("DOCKER_KEEP_DEPRECATED_LEGACY_LINKS_ENV_VARS=1")  # the engine's default
    dockerd = ["env", *variables, path, libraries, str(peer), *peer_flags(str(peer), storage_driver, live_restore=True)]
    visible = [files, source, peer.parent, *(Path(client).parent for client in clients.values())]
    with contextlib.ExitStack() as stack:
        workers = []
        for daemon in (dockerd, [sys.executable, "-m", "engine"]):
            setup = msgspec.json.encode(Setup(daemon, str(source), clients, str(files))).decode()
            command = [sys.executable, "-m", "tests.corpus.worker", setup]
            workers.append(stack.enter_context(isolated_host(command, visible)))
        for case in cases:
            for worker in workers:
                worker.stdin.write(msgspec.json.encode(case) + b"\n")
                worker.stdin.flush()
            lines = [worker.stdout.readline() for worker in workers]
            assert all(lines), f"a worker has ended at {case.path} ({case.name})"
            yield Result(case, *(msgspec.json.decode(line, type=Outcome) for line in lines))
