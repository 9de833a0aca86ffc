"""The port `ClusterStorage`, simulated and with a CSI plugin; and what a faulty plugin can do to its caller."""

import contextlib
import tempfile
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path
from random import Random

import msgspec
import pytest
import trio
from msgspec.structs import replace

from engine.aggregates.values.swarm.cluster_volume import (
    AccessMode,
    ClusterVolumeSpec,
    CsiVolume,
    MountVolume,
    VolumeSettings,
)
from engine.drivers.interfaces.csi import ClusterStorage
from engine.drivers.interfaces.plugins import Plugin
from engine.drivers.linux.volume.csi import CsiStorage
from engine.drivers.plugins.catalog import HostPlugins
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.rpc.messages import encode
from engine.lib.rpc.proto import csi_pb2 as pb
from tests.simulation.drivers.csi import PLUGIN, DiskArray, SimulatedStorage
from tests.support.plugins.csi import PASSWORD, FolderPlugin

pytestmark = pytest.mark.root
SETTINGS = VolumeSettings(
    name="data", driver=PLUGIN, spec=ClusterVolumeSpec(access_mode=AccessMode(mount_volume=MountVolume()))
)
VOLUME = CsiVolume(id="v1", settings=SETTINGS, secrets={"password": PASSWORD.encode()})


@contextlib.asynccontextmanager
async def plugged() -> AsyncIterator[tuple[ClusterStorage, FolderPlugin]]:
    with tempfile.TemporaryDirectory() as root:
        plugins, program, kinds = (
            HostPlugins(()),
            FolderPlugin(Path(root), "one", root),
            frozenset({"csinode", "csicontroller"}),
        )
        plugins.register(
            PLUGIN, Plugin(name=PLUGIN, address=f"unix://{root}/sock", kinds=kinds, folders=(("/", root),))
        )
        async with trio.open_nursery() as nursery:
            await nursery.start(program.serve, f"{root}/sock")
            yield CsiStorage(plugins), program
            nursery.cancel_scope.cancel()


@contextlib.asynccontextmanager
async def simulated() -> AsyncIterator[tuple[ClusterStorage, None]]:
    storage = SimulatedStorage()
    storage.install(DiskArray(), "one", call_s=0)
    yield storage, None


@pytest.mark.parametrize("driver", [simulated, plugged])
async def test_every_step_of_a_volume_can_be_repeated(driver) -> None:
    async with driver() as (storage, _):
        assert [(await storage.describe(name)).node_id for name in storage.plugins()] == ["one"]
        with pytest.raises(DriverError, match="unknown parameter") as refusal:
            await storage.create(replace(VOLUME, settings=replace(SETTINGS, driver_opts={"a": "b"})))
        assert refusal.value.kind is ErrorKind.INVALID
        volume = replace(VOLUME, info=await storage.create(VOLUME))
        assert await storage.create(VOLUME) == volume.info
        with pytest.raises(DriverError, match="not attached"):
            await storage.mount(volume, {})
        context = await storage.attach(volume, "one")
        assert await storage.attach(volume, "one") == context
        mounted = [await storage.mount(volume, context) for _ in range(2)]
        for step in (storage.unmount, partial(storage.detach, csi_node_id="one"), storage.delete):
            await step(volume)
            await step(volume)
        assert [Path(mount.path).name for mount in mounted] == [volume.id] * 2


async def test_an_error_shows_no_secret_and_a_missing_mount_is_noticed() -> None:
    async with plugged() as (storage, program):
        with pytest.raises(DriverError, match=r"'password': b'\*\*\*'"):
            await storage.create(replace(VOLUME, secrets={"password": b"guess"}))
        program.methods["Node/NodePublishVolume"] = pb.Empty, lambda _: None
        with pytest.raises(DriverError, match="sees no mount"):
            await storage.mount(VOLUME, await storage.attach(VOLUME, "one"))


async def test_any_response_of_a_plugin_fails_only_its_call() -> None:
    random, valid = (
        Random(1),
        encode(pb.NodeInfo(node_id="n", volumes_max=3, topology=pb.Topology(segments={"a": "b"}))),
    )
    mutated = (bytes(random.randrange(32) if random.random() < 0.1 else byte for byte in valid) for _ in range(100))
    number_in_a_map = bytes.fromhex("1a040a021001")
    async with plugged() as (storage, program):
        for answer in (*mutated, number_in_a_map, valid * 10_000):
            program.methods["Node/NodeGetInfo"] = pb.Empty, lambda _, answer=answer: answer
            with contextlib.suppress(DriverError):
                msgspec.json.encode(await storage.describe(PLUGIN))
