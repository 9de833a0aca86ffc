"""All drivers of one engine process, with one machine."""

from typing import Any, cast

from engine.aggregates.container.rules import RuleFacts
from engine.aggregates.values.image.platform import Platform
from engine.drivers.interfaces.drivers import Drivers
from engine.drivers.plugins.catalog import HostPlugins
from engine.drivers.plugins.networks import RemoteNetworks
from engine.formats.oci.spec import HostTraits
from engine.lib.concurrency.background import running_service
from engine.planning.host_profile import HostProfile
from engine.planning.transactions import EphemeralRange
from tests.simulation.drivers.build_trees import SimulatedBuildTrees
from tests.simulation.drivers.dockerfiles import InProcessDockerfiles
from tests.simulation.drivers.host import NoDevices, SimulatedFileWatcher, SimulatedHost, SimulatedIdentities
from tests.simulation.drivers.network import (
    SimulatedEgressFilter,
    SimulatedNetworkInspector,
    SimulatedNetworks,
    SimulatedResolver,
    SimulatedSandboxes,
)
from tests.simulation.drivers.peers import SimulatedPeers, Switch
from tests.simulation.drivers.runtime import SimulatedRuntime
from tests.simulation.drivers.snapshots import SimulatedSnapshotFiles
from tests.simulation.drivers.storage import (
    EmptyContainerFiles,
    SimulatedBlobs,
    SimulatedDisks,
    SimulatedFolders,
    SimulatedHostPaths,
    SimulatedKeptFiles,
    SimulatedLayers,
    SimulatedProcessTable,
    SimulatedRegistry,
    SimulatedRootFilesystems,
    SimulatedVolumes,
)
from tests.simulation.faults import Faults, Gate, SimulatedClock
from tests.simulation.machine import Machine
from tests.support.images import ARCHITECTURE

HOST_PROFILE = HostProfile(
    traits=HostTraits(machine="x86_64", kernel=(6, 6), cgroup_v2=True, profile=None),
    rules=RuleFacts(cpus=frozenset({0, 1}), cgroup_v2=True),
    platform=Platform(os="linux", architecture=ARCHITECTURE),
    ephemeral=EphemeralRange(first=40000, last=40007),
    read_file=lambda path: "nameserver 192.0.2.53\n" if path == "/etc/resolv.conf" else "",
)


class NoPluginFiles:
    """A simulated host has no plugins."""

    async def keep_only(self, ids: object) -> None:
        pass


def simulated_drivers(machine: Machine, gate: Gate, faults: Faults) -> Drivers:
    runtime = SimulatedRuntime(machine, gate, faults)
    common = (machine, gate, faults)
    absent = cast(Any, None)  # not used by simulated clients
    return Drivers(
        plugins=HostPlugins(()),
        network_plugins=RemoteNetworks(HostPlugins(())),
        plugin_files=NoPluginFiles(),
        host=SimulatedHost(boots=machine.boots),
        file_watcher=SimulatedFileWatcher(machine),
        runtime=runtime,
        streams=runtime,
        meter=runtime,
        identities=SimulatedIdentities(),
        devices=NoDevices(),
        blobs=cast(Any, SimulatedBlobs(*common)),
        layers=cast(Any, SimulatedLayers(*common)),
        archives=absent,
        rootfs=cast(Any, SimulatedRootFilesystems(*common)),
        build_trees=SimulatedBuildTrees(*common),
        dockerfiles=InProcessDockerfiles,
        files=EmptyContainerFiles(),
        folders=SimulatedFolders(*common),
        volumes=SimulatedVolumes(*common),
        snapshots=SimulatedSnapshotFiles(*common),
        disks=SimulatedDisks(),
        kept_files=SimulatedKeptFiles(*common),
        host_paths=SimulatedHostPaths(*common),
        networks=SimulatedNetworks(*common),
        sandboxes=SimulatedSandboxes(*common),
        resolver=SimulatedResolver(gate, faults),
        egress=SimulatedEgressFilter(gate, faults),
        logs=absent,
        inspectors=(SimulatedNetworkInspector(*common),),
        process_table=cast(Any, SimulatedProcessTable(*common)),
        registry=cast(Any, SimulatedRegistry()),
        signatures=absent,
        repositories=absent,
        peers=SimulatedPeers(Switch(faults.random), "10.0.2.15", SimulatedClock()),
        swarm=lambda: machine.swarm,
        running=lambda: running_service(runtime.run),
        leave_clients_attached=runtime.leave_clients_attached,
        configure=lambda config: None,
    )
