"""`replay` over the logs of a swarm: three managers and a worker, whose leader was killed once."""

import json
import re
from pathlib import Path

import pytest
import trio

from replay.log import log_set
from replay.report.serve import LivePage
from tests.simulation.faults import SimulatedClock
from tests.simulation.lives import IMAGE
from tests.simulation.swarm.swarm import Swarm, addresses, must, play
from tests.unit.replay.conftest import Replay

BEFORE, DURING = (str(SimulatedClock.BEGAN_NS // 10**9 + seconds) for seconds in (9, 19))


async def night(swarm: Swarm) -> None:
    first, second, _, worker = swarm.hosts
    await swarm.init(3, 1)
    await must(second, "POST", "/secrets/create", {"Name": "password", "Data": "eA=="})
    await trio.sleep_until(10)
    first.stay_down()
    await trio.sleep_until(20)
    first.heal()
    await swarm.wait_until_settled()
    await must(second, "DELETE", "/secrets/password")
    await must(worker, "POST", "/swarm/leave")
    await trio.sleep(2)


@pytest.fixture(scope="module")
def roots(tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    return [host.disk for host in play(tmp_path_factory.mktemp("swarm"), 4, night).hosts]


@pytest.fixture
def replay(roots: list[Path], capsys: pytest.CaptureFixture[str]) -> Replay:
    """On the second manager."""
    return Replay(roots[1], {}, capsys)


@pytest.fixture
def others(roots: list[Path]) -> list[str]:
    return [f"--log={root}" for root in roots]


def test_the_timeline_has_each_event_of_each_log_once_in_the_order_of_time(replay: Replay, others: list[str]) -> None:
    lines = replay.lines("log", *others)
    assert {line["log"] for line in lines} == {"swarm", "host1", "host2", "host3", "host4"}
    positions = [line["position"] for line in lines if line["log"] == "swarm"]
    assert positions == list(range(1, len(positions) + 1))
    assert replay.lines("log", "-n", "3", *others) == lines[-3:]
    story = r"led by node host[23].*host1 .*down: heartbeat failure.*started after a crash.*host1 .*ready at 10.9.0.1"
    assert re.search(story, replay("log", "--since", BEFORE, *others), re.DOTALL)


def test_why_combines_the_log_of_the_swarm_with_that_of_the_node(replay: Replay, others: list[str]) -> None:
    assert "the leader no longer heard from it" in replay("why", "host1")
    assert "own log" not in replay("why", "host1")
    assert "Its own log shows that its engine crashed or was killed" in replay("why", "host1", *others)
    assert "made it leave the swarm" in replay("why", "host4", *others)
    assert re.search(r"elected when node host1 \(\w+\) no longer answered", replay("why", "swarm"))
    assert "removed secret password" in replay("why", "password")
    assert [explanation["text"].partition(":")[0] for explanation in replay.json("why", *others)] == [
        "swarm",
        "swarm",
        "host1",
    ]


def test_at_shows_the_swarm_and_its_hosts_as_they_were(replay: Replay, others: list[str]) -> None:
    assert re.search(r"host1 +Ready +Active +Leader", replay("at", BEFORE, "nodes"))
    assert re.search(r"host1 +Down +Active +Unreachable", replay("at", DURING, "nodes"))
    assert "password" in replay("at", DURING, "secrets")
    assert replay.json("at", "now", "secrets") == []
    assert replay.json("at", DURING, "inspect", "host1")["status"] == "down"
    assert len(re.findall(r"^host\d +busybox", replay("at", "now", "images", *others), re.MULTILINE)) == 4
    assert "- swarm: secret password" in replay("diff", BEFORE, "now")


def test_a_worker_says_where_the_log_of_the_swarm_is(replay: Replay, roots: list[Path]) -> None:
    replay.path = roots[3]
    replay("at", "now", "nodes")
    assert (replay.code, "only managers" in replay.complaint) == (1, True)


def test_verify_checks_all_logs_and_compares_the_managers(replay: Replay, others: list[str]) -> None:
    output = replay("verify", *others)
    assert (replay.code, output.count("intact:"), output.count("both logs are the same")) == (0, 7, 2)
    assert "not compared" not in output
    replay("export", *others)
    assert (replay.code, replay.complaint) == (2, "replay: export takes one --log\n")


def test_the_page_groups_rows_by_node_and_says_who_led_when(replay: Replay, roots: list[Path]) -> None:
    assert "led by host1" in replay("report", "-o", "-")
    with log_set.opened([root / "events.db" for root in roots]) as sources:
        live = LivePage(sources, 0)
        picture = json.loads(live.data(0))
        assert json.loads(live.data(picture["head"]))["marks"] == []
    marks, lanes = picture["marks"], picture["lanes"]
    assert [mark["position"] for mark in marks] == list(range(1, len(marks) + 1))
    assert len({mark["status"] for mark in marks if mark["name"] == "cluster.led"}) == 2
    assert {"node", "engine", "image"} <= {lane["kind"] for lane in lanes if lane["group"].startswith("node host1 ")}
    linked = [marks[failure["position"] - 1]["name"] for failure in picture["failures"]]
    assert linked == ["daemon.started", "node.went_down", "cluster.led"]


async def split(swarm: Swarm) -> None:
    """The third manager goes on alone, and the other two come back and elect a leader."""
    first, second, survivor = swarm.hosts
    await swarm.init(3)
    await swarm.wait_until_settled()
    first.stay_down()
    second.stay_down()
    await trio.sleep(5)
    await must(survivor, "POST", "/swarm/init", {**addresses(survivor), "ForceNewCluster": True})
    swarm.heal()
    await trio.sleep(10)


@pytest.fixture(scope="module")
def split_roots(tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    return [host.disk for host in play(tmp_path_factory.mktemp("split"), 3, split).hosts]


def test_a_leader_by_force_new_cluster_is_not_described_as_elected(replay: Replay, split_roots: list[Path]) -> None:
    replay.path = split_roots[2]
    assert "It forced a new cluster with `swarm init --force-new-cluster`." in replay("why", "swarm")
    output = replay("why")
    assert "made a new cluster by force" in output
    assert "elected" not in output


def test_verify_names_the_logs_that_it_compares(replay: Replay, split_roots: list[Path]) -> None:
    replay.path = split_roots[0]
    first, second, survivor = (root / "cluster/events.db" for root in split_roots)
    same, different = replay("verify", *(f"--log={root}" for root in split_roots)).splitlines()[-2:]
    assert same.endswith(f": {first} and {second}")
    assert different.endswith(f"cluster.led@1 in {first}, another event of that kind in {survivor}")


async def bad_week(swarm: Swarm) -> None:
    """One worker crashes and is cut off afterwards, the other the other way round. Then an update stands still."""
    manager, crashed_before, crashed_after = swarm.hosts
    await swarm.init(1, 2)
    spec = {
        "Name": "web",
        "TaskTemplate": {"ContainerSpec": {"Image": IMAGE}, "Placement": {"Constraints": ["node.role==manager"]}},
    }
    await must(manager, "POST", "/services/create", spec)
    await trio.sleep(30)
    crashed_before.die()
    await trio.sleep(3)
    swarm.isolate(manager)
    await trio.sleep(10)
    swarm.heal()
    await trio.sleep(10)
    crashed_after.die()
    spec["TaskTemplate"]["Resources"] = {"Reservations": {"MemoryBytes": 1 << 50}}
    await must(manager, "POST", "/services/web/update?version=1", spec | {"UpdateConfig": {"Order": "start-first"}})
    await trio.sleep(5)


def test_why_blames_no_crash_for_a_partition_and_reports_a_stuck_update(replay: Replay, tmp_path: Path) -> None:
    roots = [host.disk for host in play(tmp_path, 3, bad_week).hosts]
    replay.path, others = roots[0], [f"--log={root}" for root in roots]
    for host in ("host2", "host3"):
        output = " ".join(replay("why", host, *others).split())
        assert "the logs do not show the cause" in output
        assert "crashed" not in output
    output = " ".join(replay("why", "web").split())
    assert re.search(r"has 1 of 1 tasks running\. The update .* is not finished.*insufficient resources", output)
