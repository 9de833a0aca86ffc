"""A client may leave wherever the engine waits while it makes an image: every intent has an outcome, and nothing
stays that the log does not name."""

from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
import trio

from engine.aggregates.catalog import BUILD
from engine.aggregates.container.rules import RuleFacts
from engine.aggregates.image.transfer import TransferStatus
from engine.aggregates.values.image.commit import CommitRequest
from engine.aggregates.values.image.reference import parse
from engine.builder.facade import Builder
from engine.builder.loader import BuilderLoader
from engine.builder.solver.processes import StepProcesses
from engine.builder.solver.step_networks import StepNetworks
from engine.builder.tasks import BuildTasks
from engine.daemon.feature_drivers import build_drivers
from engine.planning.builder.requests import ArchiveBuild
from engine.planning.image.requests import ImportRequest, LoadRequest, PullRequest
from engine.reactors.image.content.leases import transfers, used
from tests.support.cancelling import cancel_everywhere
from tests.support.images import image_of, layer_of
from tests.support.parts.image_api import container
from tests.support.parts.transfers import ignore, once
from tests.support.served_engine import CAUSE, HOST, TestEngine, running_engine

pytestmark = pytest.mark.root

NAME = parse("made:1")
LAYER = layer_of({"f": b"text"})
IMAGE = image_of(LAYER, layer_of({"g": b"more"}))
Operation = Callable[[], Awaitable[object]]


async def build(engine: TestEngine, nursery: trio.Nursery) -> Operation:
    # Without RUN it needs no network and no runtime.
    tasks, unused = BuildTasks(), mock.Mock()
    host_profile = mock.Mock(rules=RuleFacts(cpus=frozenset({0})))
    networks = StepNetworks(engine.store, unused, (), host_profile, unused, mock.Mock(attachments=None), tasks)
    processes = StepProcesses(engine.store, unused, engine.config, host_profile, networks, tasks, unused)
    builder = BuilderLoader(
        engine.store,
        build_drivers(engine.drivers),
        engine.config,
        engine.images,
        processes,
        unused,
        lambda: Builder,
    )
    await nursery.start(builder.run, 0)
    builds = await builder.load()
    store = layer_of({"Dockerfile": b"FROM scratch\nCOPY f /f\nCOPY f /g\n", "f": b"text"})
    request = ArchiveBuild(options={"filename": "Dockerfile"}, names=(NAME,))
    return lambda: builds.build_archive(request, once(store), ignore, CAUSE)


async def commit(engine: TestEngine, _: trio.Nursery) -> Operation:
    await engine.images.load(once(IMAGE.docker_archive("base:1")), LoadRequest(), ignore, CAUSE)
    state = engine.store.container(await container(engine, "base:1"))
    rootfs = await engine.storage.rootfs.prepare(state.container_id, state.layers, volatile=False)
    await trio.Path(rootfs.upper, "new").write_text("written")
    return partial(engine.images.commit, state, CommitRequest(reference=NAME), CAUSE)


async def load(engine: TestEngine, _: trio.Nursery) -> Operation:
    return lambda: engine.images.load(once(IMAGE.docker_archive("made:1")), LoadRequest(), ignore, CAUSE)


async def import_(engine: TestEngine, _: trio.Nursery) -> Operation:
    return lambda: engine.images.import_image(once(LAYER), ImportRequest(platform=HOST, reference=NAME), ignore, CAUSE)


async def pull(engine: TestEngine, _: trio.Nursery) -> Operation:
    engine.registry.push(NAME.repository, NAME.tag, IMAGE)
    return partial(engine.images.pull, PullRequest(reference=NAME), ignore, CAUSE)


async def nothing_is_left(engine: TestEngine) -> None:
    store = engine.store
    assert not store.log.live(BUILD)
    assert all(state.status is TransferStatus.INTERRUPTED for state in transfers(store))
    assert not any(state.commits for state in store.views.containers)
    inventory, (blobs, layers) = await engine.storage.layers.inventory(), used(store)
    assert set(inventory.blobs) <= blobs
    assert set(inventory.layers) <= layers
    await engine.ask("DELETE", "/images/made:1")


@pytest.mark.parametrize("prepare", [build, commit, load, import_, pull])
async def test_a_cancellation_leaves_nothing(
    tmp_path: Path, prepare: Callable[[TestEngine, trio.Nursery], Awaitable[Operation]]
) -> None:
    async with running_engine(tmp_path) as engine, trio.open_nursery() as nursery:
        assert await cancel_everywhere(await prepare(engine, nursery), partial(nothing_is_left, engine)) > 8
        nursery.cancel_scope.cancel()
