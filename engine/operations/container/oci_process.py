"""What is executed: the OCI spec of a process, be it a container's, an exec's or a build step's.

Looks up what a spec needs of the host (user, devices, namespaces of others) and decrypts the environment. Pure
functions build the spec itself (engine/oci). `process_spec` takes values and knows no container; `Processes` finds
these values for containers.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from engine.aggregates.container.exec import ExecSpec
from engine.aggregates.container.shared_namespaces import Kind, check_namespace_owner, namespace_owners
from engine.aggregates.container.state import ContainerState
from engine.aggregates.values.container.config import ContainerConfig, HostConfig
from engine.aggregates.values.container.mounts import MountPoint
from engine.aggregates.values.container.security import apparmor_profile
from engine.aggregates.values.container.selinux import SecurityLabels
from engine.aggregates.values.ids import ContainerID
from engine.drivers.interfaces.runtime import RootFilesystem
from engine.errors import Reason, Rejected
from engine.oci import cdi
from engine.oci import spec as oci
from engine.oci.resources import DeviceNode, limited_devices
from engine.operations.container.networking.etc_files import EtcPaths
from engine.operations.container.networking.legacy_links import LegacyLinks
from engine.operations.context import EngineContext


class Sandboxing(msgspec.Struct, frozen=True, kw_only=True):
    """The network namespace: an fd, a path to join, or the host's."""

    netns_fd: int
    path: str = ""
    host: bool = False


class ProcessInput(msgspec.Struct, frozen=True, kw_only=True):
    """The values that a process is made of. owner_id: of the container or build step. env: not encrypted. files: path
    in the container -> host path of generated files. shared: namespaces of others."""

    owner_id: str
    config: ContainerConfig
    env: tuple[str, ...]
    host: HostConfig
    rootfs: RootFilesystem
    files: Mapping[str, str]
    shared: oci.Shared
    mounts: tuple[MountPoint, ...] = ()
    devices: tuple[DeviceNode, ...] = ()
    selinux: SecurityLabels | None = None


async def process_spec(context: EngineContext, given: ProcessInput) -> dict[str, Any]:
    """The OCI spec. Raises Rejected or DriverError."""
    ports, traits = context.drivers, context.host_profile.traits
    wanted = oci.SpecInput(
        container_id=given.owner_id,
        config=given.config,
        env=given.env,
        host=given.host,
        identity=await ports.identities.resolve(given.config.user, tuple(given.host.group_add or ()), given.rootfs),
        mounts=given.mounts,
        files=given.files,
        shared=given.shared,
        devices=given.devices,
        traits=traits,
        selinux=given.selinux,
        device_numbers={path: await ports.devices.numbers(path) for path in limited_devices(given.host)},
    )
    if oci.uses_init(wanted) and not traits.init_path:
        raise Rejected(Reason.SYSTEM, 'exec: "docker-init": executable file not found in $PATH')
    return oci.build_spec(wanted)


class Processes:
    def __init__(self, context: EngineContext, legacy_links: LegacyLinks) -> None:
        self._context = context
        self._legacy_links = legacy_links
        self._identities = context.drivers.identities
        self._devices = context.drivers.devices
        self._traits = context.host_profile.traits

    async def of_container(
        self,
        state: ContainerState,
        rootfs: RootFilesystem,
        mounts: tuple[MountPoint, ...],
        files: EtcPaths,
        sandboxing: Sandboxing,
    ) -> dict[str, Any]:
        """The spec of a start. Raises Rejected or DriverError."""
        edits = await self._device_edits(state)
        given = ProcessInput(
            owner_id=state.container_id,
            config=state.config,
            env=(*self._legacy_links.variables(state), *self.env(state)),
            host=state.host,
            rootfs=rootfs,
            files={
                "/etc/resolv.conf": files.resolv_conf,
                "/etc/hostname": files.hostname,
                "/etc/hosts": files.hosts,
            },
            shared=self._shared(state, sandboxing),
            mounts=mounts,
            devices=(*await self._nodes(state), *await self._named_nodes(edits)),
            selinux=self._labels(state),
        )
        if given.selinux:
            await self._relabel(given, given.selinux)
        spec = await process_spec(self._context, given)
        for each in edits:
            cdi.apply(spec, each)
        return spec

    def _labels(self, state: ContainerState) -> SecurityLabels | None:
        """SELinux may have been turned off since the container was created."""
        return state.selinux if self._context.host_profile.rules.selinux else None

    async def _relabel(self, given: ProcessInput, labels: SecurityLabels) -> None:
        """Label what the container gets as binds (VOL-15). The generated files always get the shared label, because
        another container may join the network, and use them, at any time."""
        wanted = dict.fromkeys(given.files.values(), labels.shared)
        if not given.rootfs.lowers:  # vfs; an overlay gets its label from its mount
            wanted[given.rootfs.upper] = labels.mount
        for point in given.mounts:
            modes = point.mode.split(",")
            if "Z" in modes:
                wanted[point.source] = labels.mount
            elif "z" in modes or (point.type == "volume" and point.driver == "local"):
                wanted[point.source] = labels.shared
        for path, label in wanted.items():
            await self._context.drivers.host_paths.relabel(path, label)

    async def _device_edits(self, state: ContainerState) -> tuple[cdi.Edits, ...]:
        """Specifications are read at each start, because a boot or a new driver changes them."""
        if not state.host.device_requests:
            return ()
        specifications, _ = await self._devices.specifications(self._context.config.cdi_spec_dirs)
        return cdi.resolve(state.host.device_requests, cdi.by_name(specifications))

    async def _named_nodes(self, edits: tuple[cdi.Edits, ...]) -> list[DeviceNode]:
        found: dict[str, DeviceNode] = {}
        for wanted in (node for each in edits for node in each.device_nodes):
            given = {"mode": wanted.file_mode and wanted.file_mode & 0o777, "uid": wanted.uid, "gid": wanted.gid}
            changes = {key: value for key, value in given.items() if value is not None}
            for node in await self._devices.find(wanted.host_path or wanted.path, wanted.path, wanted.permissions):
                found[node.path] = msgspec.structs.replace(node, **changes)
        return list(found.values())

    def is_remapped(self, state: ContainerState) -> bool:
        """Whether its namespaces belong to a separate user namespace."""
        return oci.is_remapped(state.host, self._traits)

    def env(self, state: ContainerState) -> tuple[str, ...]:
        """Return the decrypted environment from the container's creation."""
        return self._context.env(state)

    def donor(self, state: ContainerState, kind: Kind) -> ContainerState | None:
        """Return the container whose namespace is shared, if any. Raises Rejected if this is impossible."""
        reference = namespace_owners(state.host).get(kind)
        if reference is None:
            return None
        donor = self._context.views.containers.find(reference)
        check_namespace_owner(state, donor, kind)
        return donor

    def namespace_owners(self, state: ContainerState) -> dict[int, str]:
        """Return the ids of the containers whose namespaces are shared, by their pids. Raises Rejected like `donor`."""
        owners = (self.donor(state, kind) for kind in (Kind.NETWORK, Kind.PID, Kind.IPC))
        return {owner.pid: owner.container_id for owner in owners if owner is not None}

    def _shared(self, state: ContainerState, sandboxing: Sandboxing) -> oci.Shared:
        pids, ipc = self.donor(state, Kind.PID), self.donor(state, Kind.IPC)
        # To share one of these namespaces, the containers must also share the user namespace to which it belongs.
        owner = self.donor(state, Kind.NETWORK) or ipc or pids
        return oci.Shared(
            user=f"/proc/{owner.pid}/ns/user" if owner else "",
            pid=f"/proc/{pids.pid}/ns/pid" if pids else "",
            ipc=f"/proc/{ipc.pid}/ns/ipc" if ipc else "",
            shm=f"/proc/{ipc.pid}/root/dev/shm" if ipc else "",
            network=sandboxing.path,
            host_network=sandboxing.host or self._donor_is_on_host(state, Kind.NETWORK),
            host_pids=self._donor_is_on_host(state, Kind.PID),
            host_ipc=self._donor_is_on_host(state, Kind.IPC),
        )

    def _donor_is_on_host(self, state: ContainerState, kind: Kind) -> bool:
        """Whether the last donor is in the host's namespace, in which a rootless engine may stay but which it may not
        join."""
        if not self._traits.rootless:
            return False
        host, containers = state.host, self._context.views.containers
        while (donor_id := namespace_owners(host).get(kind)) and (donor := containers.get(ContainerID(donor_id))):
            host = donor.host
        return {Kind.NETWORK: host.network_mode, Kind.PID: host.pid_mode, Kind.IPC: host.ipc_mode}[kind] == "host"

    async def _nodes(self, state: ContainerState) -> tuple[DeviceNode, ...]:
        """Return the requested devices; privileged containers also get all devices of the host."""
        found: list[DeviceNode] = list(await self._devices.all()) if state.host.privileged else []
        there = {node.path for node in found}
        for device in state.host.devices or ():
            access = "rwm" if state.host.privileged else device.cgroup_permissions
            nodes = await self._devices.find(device.path_on_host, device.path_in_container, access)
            found += [node for node in nodes if node.path not in there]
        return tuple(found)

    async def of_exec(
        self, state: ContainerState, spec: ExecSpec, cmd: tuple[str, ...], env: tuple[str, ...]
    ) -> dict[str, Any]:
        """Return the `process` object of an exec: the container's settings, overridden by those of the exec."""
        rootfs = RootFilesystem(lowers=(), upper="", work="")
        identity = await self._identities.resolve(
            spec.user or state.config.user, tuple(state.host.group_add or ()), rootfs, pid=state.pid
        )
        names = oci.capability_set(state.host, privileged=True if spec.privileged else None)
        process: dict[str, Any] = {
            "args": list(cmd),
            "cwd": spec.working_dir or state.config.working_dir or "/",
            "env": oci.environment(
                (*self._legacy_links.variables(state), *self.env(state), *env),
                state.config.hostname,
                identity.home,
                tty=spec.tty,
            ),
            "user": oci.user(identity),
            "terminal": spec.tty,
            "noNewPrivileges": oci.no_new_privileges(state.host, self._traits),
            "capabilities": oci.capability_sets(names),
            "rlimits": oci.rlimits(state.host.ulimits or (), self._traits.ulimits),
        }
        if state.host.oom_score_adj or self._traits.oom_protected:
            process["oomScoreAdj"] = max(state.host.oom_score_adj, self._traits.oom_score_min)
        if self._traits.apparmor:
            process["apparmorProfile"] = apparmor_profile(state.host)
        if (labels := self._labels(state)) and labels.process:
            process["selinuxLabel"] = labels.process
        return process
