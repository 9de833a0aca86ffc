"""`replay` for services and tasks, on the logs of three simulated engines of which one was drained."""

import json
import re
from pathlib import Path

import pytest
import trio

from tests.simulation.faults import SimulatedClock
from tests.simulation.lives import IMAGE
from tests.simulation.swarm.swarm import Swarm, must, play
from tests.unit.replay.conftest import Replay

BEFORE = str(SimulatedClock.BEGAN_NS // 10**9 + 19)


async def day(swarm: Swarm) -> None:
    manager = swarm.hosts[0]
    await swarm.init(1, 2)
    await swarm.wait_until_settled()
    for name, replicas, template in (
        ("web", 6, {}),
        ("big", 3, {"Resources": {"Reservations": {"MemoryBytes": 5 << 30}}}),
        (
            "bad",
            1,
            {
                "ContainerSpec": {"Image": IMAGE, "Args": ["act", "1", "3", "143", "0"]},
                "RestartPolicy": {"MaxAttempts": 1},
            },
        ),
    ):
        task = {"ContainerSpec": {"Image": IMAGE}, **template}
        spec = {"Name": name, "TaskTemplate": task, "Mode": {"Replicated": {"Replicas": replicas}}}
        await must(manager, "POST", "/services/create", spec)
    await trio.sleep_until(20)
    await must(manager, "POST", "/nodes/host2/update?version=1", {"Role": "worker", "Availability": "drain"})
    await trio.sleep(20)


@pytest.fixture(scope="module")
def roots(tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    return [host.disk for host in play(tmp_path_factory.mktemp("tasks"), 3, day).hosts]


@pytest.fixture
def replay(roots: list[Path], capsys: pytest.CaptureFixture[str]) -> Replay:
    return Replay(roots[0], {}, capsys)


def places(replay: Replay, moment: str) -> dict[str, str]:
    names = {name: replay.json("at", moment, "inspect", name)["id"] for name in ("web", "big")}
    tasks = [task for task in replay.json("at", moment, "tasks") if task["desired"] in ("ready", "running")]
    return {
        f"{name}.{task['slot']}": task["node_id"]
        for task in tasks
        for name in names
        if names[name] == task["service_id"]
    }


def test_why_says_who_made_a_task_move(replay: Replay) -> None:
    before, now = places(replay, BEFORE), places(replay, "now")
    output = replay.json("why", next(name for name in now if now[name] not in ("", before[name])))
    assert "has been running on node host" in output["verdict"]
    assert re.search(r"because its node is drained\. root set node host2 \S+ to drain", output["facts"]["replaces"])
    former = re.search(r"\((\w+)\)", output["facts"]["replaces"])[1]
    assert replay.json("why", former)["facts"]["replaced by"] == output["verdict"]
    assert "add that log with --log" in replay("why", former)


def test_why_follows_a_task_into_the_log_of_its_node(replay: Replay, roots: list[Path]) -> None:
    output = replay.json("why", "bad.1", *(f"--log={root}" for root in roots))
    assert re.search(r"failed on node .*non-zero exit \(3\).*does not replace it", output["verdict"])
    assert output["facts"]["container"].startswith("bad.1.")


def test_a_service_that_lacks_tasks_says_why(replay: Replay) -> None:
    assert re.search("has 2 of 3 tasks running.*insufficient resources", replay("why", "big"))
    assert replay.json("why", "big")["facts"]["requires"].endswith("of memory")
    assert "its node is drained" in replay.json("why", "web")["facts"]["last ended"]
    assert "That happened 2 times in this service" in replay("why")
    assert re.search("big +replicated +3/3", replay("at", BEFORE, "services"))
    assert re.search(r"big\.\d .*Pending .*no suitable node", replay("at", "now", "tasks"))


def test_the_page_has_each_task_under_its_node(replay: Replay) -> None:
    data = re.search(r'id="data" type="application/json">(.*?)</script>', replay("report", "-o", "-"))[1]
    lanes = [lane for lane in json.loads(data)["lanes"] if lane["kind"] == "task" and lane["label"].startswith("big.")]
    assert sorted(lane["group"][:10] for lane in lanes) == ["", "node host1", "node host2", "node host3"]


def test_the_saved_views_of_services_are_those_that_the_log_yields(replay: Replay) -> None:
    assert "note" not in replay("verify")
    assert replay.code == 0


def test_sql_has_the_tasks_of_the_swarm_beside_a_manager(replay: Replay) -> None:
    tasks = replay.json("sql", "select * from tasks")
    assert sum(task["service"] == "web" and task["state"] == "running" for task in tasks) == 6
    assert {task["exit_code"] for task in tasks if task["state"] == "failed"} == {3}
    on_this_host = replay.json("sql", "select distinct node from tasks join containers c on c.id = container_id")
    assert on_this_host == [{"node": "host1"}]
    assert replay.json("sql", "pragma foreign_key_check") == []


def test_a_stuck_update_is_not_explained_by_the_error_of_the_former_version(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async def story(swarm: Swarm) -> None:
        await swarm.init(1, 0)
        await swarm.wait_until_settled()
        crashing = {"Args": ["act", "1", "3", "143", "0"]}
        never_ready = {"Healthcheck": {"Test": ["CMD", "true"], "Interval": 3600 * 10**9}}
        for path, container in (("/services/create", crashing), ("/services/web/update?version=1", never_ready)):
            spec = {"Name": "web", "TaskTemplate": {"ContainerSpec": {"Image": IMAGE, **container}}}
            await must(swarm.hosts[0], "POST", path, spec)
            await trio.sleep(10)

    replay = Replay(play(tmp_path, 1, story).hosts[0].disk, {}, capsys)
    assert "has been starting" in replay.json("why", "web")["verdict"]


def test_a_new_label_does_not_hide_the_error_of_an_older_task(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async def story(swarm: Swarm) -> None:
        await swarm.init(1, 0)
        await swarm.wait_until_settled()
        container = {"Image": IMAGE, "Args": ["act", "15", "3", "143", "0"]}
        spec = {"Name": "web", "TaskTemplate": {"ContainerSpec": container, "RestartPolicy": {"Delay": 60 * 10**9}}}
        for path, labels in (("/services/create", {}), ("/services/web/update?version=1", {"team": "shop"})):
            await must(swarm.hosts[0], "POST", path, {**spec, "Labels": labels})
            await trio.sleep(10)

    replay = Replay(play(tmp_path, 1, story).hosts[0].disk, {}, capsys)
    assert "non-zero exit (3)" in replay.json("why", "web")["verdict"]
