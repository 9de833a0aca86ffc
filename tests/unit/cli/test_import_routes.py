"""`/imports`: objects keep what they had in Docker, and their names are reserved until then."""

import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from engine.aggregates.container import commands as c
from engine.aggregates.container.decide import decide, restarts_at_boot
from engine.aggregates.container.events import EarlierRuns
from engine.aggregates.container.mount_rules import mount_points
from engine.aggregates.container.state import evolve, initial
from engine.aggregates.values.container.config import ContainerConfig, HostConfig, Mount, RestartPolicy
from engine.aggregates.values.container.mounts import MountPoint
from engine.api.http.peer import ContainerLookup, Peer
from engine.daemon.monitoring.conditions import checks
from engine.planning.container.imported import ContainerOrigin
from tests.support.served_engine import running_engine

CREATED_AT = 1_600_000_000 * 10**9
INSIDE = ContainerLookup(Mock(container_of=lambda *_: 64 * "c"), lambda _: "agent")


async def test_only_the_import_can_create_an_object_with_a_reserved_name(tmp_path: Path) -> None:
    async with running_engine(tmp_path) as engine:
        await engine.ask("POST", "/imports/progress", {"unfinished": "migrate", "reserved": ["volume v", "network nn"]})
        (condition,) = checks.migration(engine.store)
        assert ("network nn, volume v" in condition.cause, "migrate-back" in condition.remedy) == (True, True)
        await engine.ask("POST", "/imports/progress", {"unfinished": "migrate", "reserved": ["volume data"]})
        assert (await engine.ask("POST", "/volumes/create", {"Name": "data"}))[0] == 409
        assert (await engine.ask("POST", "/networks/create", {"Name": "nn"}))[0] == 409

        await engine.ask("POST", "/imports/volume", {"Name": "data", "CreatedAt": CREATED_AT})
        assert (await engine.ask("POST", "/volumes/create", {"Name": "data"}))[0] == 409, "it has no files yet"
        await engine.ask("POST", "/imports/progress", {})
        assert (await engine.ask("POST", "/volumes/create", {"Name": "data"}))[1]["CreatedAt"] == "2020-09-13T12:26:40Z"
        assert list(checks.migration(engine.store)) == []


async def test_import_docker_cannot_release_the_names_of_an_unfinished_migration(tmp_path: Path) -> None:
    async with running_engine(tmp_path) as engine:
        await engine.ask("POST", "/imports/progress", {"unfinished": "migrate", "reserved": ["volume data"]})
        status, answer = await engine.ask("POST", "/imports/progress", {"unfinished": "import-docker"})
        assert (status, "continue with `ishmaeld migrate`" in answer["message"]) == (409, True)


@pytest.mark.parametrize("peer", [Peer(uid=54321), Peer(address="192.0.2.1:9"), Peer(uid=os.geteuid(), lookup=INSIDE)])
async def test_other_users_and_containers_cannot_import(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, peer: Peer
) -> None:
    monkeypatch.setattr(Peer, "of", lambda *_: peer)
    async with running_engine(tmp_path) as engine:
        assert (await engine.ask("POST", "/imports/volume", {"Name": "data", "CreatedAt": CREATED_AT}))[0] == 403
        assert (await engine.ask("POST", "/volumes/create", {"Name": "data"}))[0] == 201


def test_an_imported_container_has_its_exit_code_and_anonymous_volumes_but_does_not_start_at_boot() -> None:
    host = HostConfig(mounts=(Mount(type="volume", target="/a"),), restart_policy=RestartPolicy(name="always"))
    config = ContainerConfig(volumes={"/b": {}})
    recorded = (
        MountPoint(type="volume", destination="/a", name="first", anonymous=True),
        MountPoint(type="volume", destination="/b", name="inherited"),
    )
    earlier = EarlierRuns(started_at=CREATED_AT, exit_code=3)
    origin = ContainerOrigin(image="", created_at=CREATED_AT, earlier=earlier, mounts=recorded, networks={})
    mounts = origin.all_mounts(mount_points(config, host, new_name=lambda: "new", mounts_of=lambda _: ()))
    command = c.CreateContainer(
        container_id="c", at=0, name="web", image_id="", layers=(), config=config, env=None, host=host, networks=(),
        mounts=mounts, platform="linux", runtime="native",
    )  # fmt: skip
    state = initial("c")
    for event in decide(state, origin.applied_to(command)):
        state = evolve(state, event)
    assert (state.status.value, state.exit_code, state.created_at) == ("exited", 3, CREATED_AT)
    assert ([point.name for point in state.mounts], state.anonymous_volumes) == (["first", "inherited"], ("first",))
    assert not restarts_at_boot(state)
