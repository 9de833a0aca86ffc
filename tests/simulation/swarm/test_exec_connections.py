"""Which node may answer a manager's request for a task, and what it serves."""

import contextlib
from pathlib import Path

import pytest
import trio

from engine.aggregates.swarm.task import TaskState, container_of
from engine.api.tasks.client import exchange
from engine.drivers.interfaces.peers import PeerGone
from engine.lib.errors import Rejected
from engine.raft.peers.frames import REFUSAL, ExecHello
from engine.swarm.manager.exec_broker import TUNNELS_MAX
from tests.simulation.swarm.services import database
from tests.simulation.swarm.swarm import Swarm, must, nodes_report, play
from tests.support.stories.swarms import identity_of, until


async def deploy(swarm: Swarm, replicas: int = 1) -> list[TaskState]:
    """Start a manager and two workers. Return the tasks, which run on the first worker."""
    await swarm.init(1, 2)
    first, worker, _ = swarm.hosts
    spec = database(f"node.id=={worker.status.node_id}") | {"Mode": {"Replicated": {"Replicas": replicas}}}
    spec["TaskTemplate"]["ContainerSpec"]["Mounts"] = []
    await must(first, "POST", "/services/create", spec)
    await until(lambda: sum(task.serves for task in first.manager.views.tasks) == replicas)
    return list(first.manager.views.tasks)


def test_only_the_tasks_node_may_answer(tmp_path: Path) -> None:
    async def story(swarm: Swarm) -> None:
        first, worker, other = swarm.hosts
        (task,) = await deploy(swarm)

        async def answer_from_the_other_node() -> None:
            await trio.sleep(1)
            (key,) = first.manager.manager_access.execs._calls
            async with contextlib.aclosing((await identity_of(other).dial(first.address)).frames) as frames:
                await frames.send(ExecHello(key))
                with pytest.raises(PeerGone, match="closed"):
                    await frames.receive(REFUSAL)

        worker.freeze()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(answer_from_the_other_node)
            with pytest.raises(Rejected, match="does not respond"):
                async with first.manager.connect_to_task(task, "carol"):
                    pass
        worker.thaw()

    play(tmp_path, 3, story)


def test_a_node_serves_only_exec_and_inspect_for_the_requested_task(tmp_path: Path) -> None:
    async def story(swarm: Swarm) -> None:
        task, neighbour = await deploy(swarm, replicas=2)
        for method, target, status in (
            ("GET", f"/containers/{container_of(task.id)}/json", 200),
            ("GET", f"/containers/{container_of(neighbour.id)}/json", 404),
            ("POST", f"/containers/{container_of(neighbour.id)}/exec", 404),
            ("POST", f"/containers/{container_of(task.id)}/kill", 403),
            ("GET", "/containers/json", 403),
        ):
            async with swarm.hosts[0].manager.connect_to_task(task, "carol") as connection:
                assert (await exchange(connection, method, target, {}, b"")).status == status

    play(tmp_path, 3, story)


def test_execs_leave_room_for_a_nodes_other_connections(tmp_path: Path) -> None:
    async def story(swarm: Swarm) -> None:
        (task,) = await deploy(swarm)
        manager = swarm.hosts[0].manager
        async with contextlib.AsyncExitStack() as stack:
            for _ in range(TUNNELS_MAX):
                await stack.enter_async_context(manager.connect_to_task(task, "carol"))
            with pytest.raises(Rejected, match="already serves"):
                await stack.enter_async_context(manager.connect_to_task(task, "carol"))

    play(tmp_path, 3, story)


def test_an_old_node_is_named(tmp_path: Path) -> None:
    async def story(swarm: Swarm) -> None:
        with nodes_report(2):
            (task,) = await deploy(swarm)
            with pytest.raises(Rejected, match="needs version 3 of the swarm: upgrade or remove node host"):
                async with swarm.hosts[0].manager.connect_to_task(task, "carol"):
                    pass

    play(tmp_path, 3, story)
