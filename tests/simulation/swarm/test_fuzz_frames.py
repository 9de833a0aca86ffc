"""Damaged and hostile frames between the agent of a node and its manager, in both directions.

Real frames are changed in single values, so that many still pass the decoder, or in their bytes. No engine may meet an
unexpected error, and the services must work afterwards. `ISHMAEL_SAMPLES=5000` sets the number of frames.
"""

import contextlib
import math
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import patch

import msgspec
import pytest
import trio
from msgspec.structs import replace

from engine.aggregates.swarm.task import Observation, Phase
from engine.aggregates.values.swarm.cluster import PROTOCOL
from engine.aggregates.values.swarm.service import PortConfig
from engine.drivers.interfaces.peers import PeerGone
from engine.raft.peers.frames import Frames, LogsHello, Report, ReportAck, SessionHello, TasksHello
from engine.raft.peers.task_frames import AttachmentReport, LogLines, TaskReports, VolumeReport
from tests.sampling import sample_size
from tests.simulation.swarm.hosts import Host
from tests.simulation.swarm.services import VOLUME, database, install_storage
from tests.simulation.swarm.swarm import Swarm, must, play
from tests.support.stories.swarms import identity_of, until

FRAMES = sample_size(150)
ODD = {
    str: (
        "",
        "\0",
        "\n{}",
        "../..",
        "é" * 300,
        "0.0.0.0",
        "::1%x",
        "10.0.1.1",
        "1.2.3.4/33",
        "pending",
        "failed",
        "orphaned",
    ),
    int: (0, -1, 1, 65536, 2**63, 2**64 - 1, -(2**63)),
    float: (0.0, -1.0, math.inf, math.nan),
    bytes: (b"", b"\xff" * 32),
    bool: (True, False),
}


def changed(value: Any, random: Random) -> Any:
    """Change one part of plain data."""
    if isinstance(value, list | dict) and value and random.random() < 0.95:
        copy, key = value.copy(), random.choice(list(value) if isinstance(value, dict) else range(len(value)))
        copy[key] = changed(value[key], random)
        return copy
    return random.choice(ODD.get(type(value), (None, [], {}, [[]])))


def damaged(message: object, random: Random) -> msgspec.Raw:
    data = msgspec.msgpack.encode(message)
    if random.random() < 0.1:
        place = random.randrange(len(data))
        return msgspec.Raw(data[:place] + random.choice((b"", b"\x91" * 5000, random.randbytes(1) + data[place + 1 :])))
    return msgspec.Raw(msgspec.msgpack.encode(changed(msgspec.msgpack.decode(data), random)))


async def deploy(swarm: Swarm) -> None:
    first, global_service = swarm.hosts[0], database() | {"Name": "each", "Mode": {"Global": {}}}
    install_storage(swarm)
    await swarm.init(1, 1)
    await must(first, "POST", "/networks/create", {"Name": "net", "Driver": "overlay", "Attachable": True})
    await must(first, "POST", "/volumes/create", VOLUME)
    await must(first, "POST", "/services/create", database("node.role==worker"))
    global_service["TaskTemplate"]["ContainerSpec"] |= {"Mounts": [], "Hostname": "{{.Node.Hostname}}"}
    global_service["TaskTemplate"]["LogDriver"] = {"Name": "none"}
    global_service |= {"Networks": [{"Target": "net"}], "EndpointSpec": {"Ports": [{"TargetPort": 80}]}}
    await must(first, "POST", "/services/create", global_service)
    await until(lambda: all_run(swarm))


def all_run(swarm: Swarm) -> bool:
    serving = sum(task.serves for task in swarm.hosts[0].manager.views.tasks)
    return (serving, *(len(host.machine.processes) for host in swarm.hosts)) == (3, 1, 2)


def conversation(manager: Host, worker: Host, random: Random) -> list[object]:
    views = manager.manager.views
    task, node = random.choice(list(views.tasks)), views.nodes.find(worker.status.node_id)
    seen = Observation(
        phase=Phase.FAILED, error="no", has_container=True, pid=1, exit_code=1, ports=(PortConfig(target_port=1),)
    )
    reading = next(iter(manager.manager.manager_access.logs._subscriptions))
    return random.choice(
        (
            [
                SessionHello(protocol=PROTOCOL),
                Report(replace(node.description, generic_resources={"a": 1}), worker.address),
            ],
            [TasksHello(), TaskReports({task.id: seen})],
            [TasksHello(), AttachmentReport("net", f"{random.randrange(40):064x}", ("10.0.1.77",), ("name",))],
            [TasksHello(), VolumeReport(views.volumes.keys()[0], 1, "busy")],
            [LogsHello(reading), LogLines(task.id, (("line", "stdout", "2026-01-01T00:00:00Z", {"a": "b"}),))],
        )
    )


async def from_a_worker(swarm: Swarm) -> None:
    (first, worker), random = swarm.hosts, Random(FRAMES)
    await deploy(swarm)
    local_tasks = list(first.manager.views.tasks.of(first.status.node_id))
    worker.freeze()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(first.ask, "GET", "/services/each/logs?stdout=1&follow=1&timestamps=1&details=1")
        await trio.sleep(1)
        for number in range(FRAMES):
            hello, message = conversation(first, worker, random)
            async with contextlib.aclosing((await identity_of(worker).dial(first.address)).frames) as frames:
                with contextlib.suppress(PeerGone):
                    await frames.send(hello if number % 10 else damaged(hello, random))
                    await frames.send(damaged(message, random))
                await trio.sleep(0.05)
            await must(
                first,
                "GET",
                "/nodes" if isinstance(message, Report) else random.choice(("/tasks", "/networks/net?verbose=1")),
            )
            first.manager.sessions._allowance._full_at.clear()
        nursery.cancel_scope.cancel()
    worker.thaw()
    assert list(first.manager.views.tasks.of(first.status.node_id)) == local_tasks
    await until(lambda: all_run(swarm))


async def from_a_manager(swarm: Swarm) -> None:
    (first, worker), random, send = swarm.hosts, Random(FRAMES), Frames.send
    await deploy(swarm)
    links, node_id = first.manager.manager_access.dispatcher._links, worker.status.node_id

    async def send_damaged(frames: Frames, message: object) -> None:
        is_chosen = isinstance(message, ReportAck) or (node_id in links and frames is links[node_id].frames)
        await send(frames, damaged(message, random) if is_chosen else message)

    with patch.object(Frames, "send", send_damaged):
        for _ in range(FRAMES // 2):
            await trio.sleep(0.3)
            if link := links.get(node_id):
                link.end()  # The next connection begins with all items.
    await trio.sleep(30)
    await until(lambda: all_run(swarm))


@pytest.mark.slow
@pytest.mark.parametrize("story", [from_a_worker, from_a_manager])
def test_no_frame_does_lasting_harm(story, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    play(tmp_path, 2, story)
    assert not [record for record in caplog.records if record.exc_info], caplog.text
