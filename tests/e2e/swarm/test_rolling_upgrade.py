"""A swarm is upgraded from a release, one node at a time. ISHMAEL_FORMER names the release's source tree."""

import contextlib
import json
import os
import subprocess
from pathlib import Path

import pytest

from engine.aggregates.values.swarm.cluster import PROTOCOL
from tests.sampling import only_in_trial
from tests.support.engine import ROOT, Engine, python_of
from tests.support.services import add_client, ask, create, running
from tests.support.swarm import Hosts, nodes

pytestmark = [pytest.mark.root, pytest.mark.real_processes, only_in_trial("upgrade")]

PORT = 8080
WAIT_S = 120


def is_settled(manager: Engine, count: int) -> bool:
    """Whether this many nodes are ready, and the managers among them reachable."""
    states = [
        (node["Status"]["State"], node.get("ManagerStatus", {}).get("Reachability", "reachable"))
        for node in nodes(manager)
    ]
    return states.count(("ready", "reachable")) == count


def upgrade(engine: Engine) -> None:
    engine.stop()
    engine.source = ROOT
    engine.start()


def has_new_version(manager: Engine) -> bool:
    events = map(json.loads, manager.replay("log", "--all", "--json").stdout.splitlines())
    return any(event["name"] == "cluster.protocol_raised" and event["data"]["protocol"] == PROTOCOL for event in events)


def protocol_of(source: Path) -> int:
    program = "from engine.aggregates.values.swarm.cluster import PROTOCOL; print(PROTOCOL)"
    return int(subprocess.check_output([python_of(source), "-c", program], cwd=source))


@pytest.mark.timeout(900)
def test_a_manager_that_was_unreachable_during_the_upgrade_still_reads_the_log() -> None:
    former = Path(os.environ["ISHMAEL_FORMER"]).resolve()
    raises_protocol = protocol_of(former) < PROTOCOL
    with contextlib.closing(Hosts(4, "--live-restore")) as hosts:
        first, second, absent, worker = hosts.engines
        for number, engine in enumerate(hosts.engines, 1):
            engine.source, engine.hostname = former, f"host{number}"
            engine.start()
            engine.load_busybox()
        hosts.make_swarm(3)
        add_client(hosts)
        create(first, "web", "--replicas", "4", "-p", f"{PORT}:80", "--update-parallelism", "0")
        running(first, "web", 4)

        hosts.cut(absent)
        first.wait_for(lambda: is_settled(first, 3), WAIT_S)
        for engine in (worker, second, first):
            upgrade(engine)
            first.wait_for(lambda: is_settled(first, 3), WAIT_S)
        first.cli("service", "update", "-d", "--no-resolve-image", "--env-add", "VERSION=2", "web")
        first.wait_for(lambda: ask(hosts.switch, hosts.address(worker), PORT)[1:2] == ["2"], WAIT_S)
        if raises_protocol:
            first.wait_for(lambda: "nodes run an older release: host3 " in first.cli("info").stderr, WAIT_S)

        hosts.mend(absent)
        absent.wait_for(lambda: b"VERSION=2" in absent.request("GET", "/services/web")[1], WAIT_S)
        first.wait_for(lambda: is_settled(first, 4), WAIT_S)
        absent.cli("service", "scale", "-d", "web=5")
        running(absent, "web", 5)
        assert not (raises_protocol and has_new_version(first))

        upgrade(absent)
        absent.wait_for(lambda: is_settled(absent, 4) and (has_new_version(absent) or not raises_protocol), WAIT_S)
        for engine in hosts.engines:
            engine.wait_for(lambda: ask(hosts.switch, hosts.address(engine), PORT), WAIT_S)
            assert "damaged" not in engine.log.read_text()

        worker.stop()
        worker.source = former
        worker.start()
        if "a newer version has written to the log" in worker.log.read_text():  # Its own log, which it then only reads.
            assert worker.out("ps", "--quiet")
        elif raises_protocol:
            worker.wait_for(lambda: "too old for the swarm" in worker.json("/info")["Swarm"]["Error"], WAIT_S)
        else:
            worker.wait_for(lambda: worker.json("/info")["Swarm"]["LocalNodeState"] == "active", WAIT_S)
        upgrade(worker)
