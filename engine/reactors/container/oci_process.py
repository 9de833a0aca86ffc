"""Prepares the OCI runtime spec for a container, an exec, a build step or a plugin.

This module gathers the inputs: it looks up the user, the devices and any namespaces shared with other containers, and
it decrypts the environment. Pure functions in engine/formats/oci then build the spec.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import msgspec

from engine.aggregates.catalog import ID_RANGES
from engine.aggregates.container.egress_rules import is_egress_restricted
from engine.aggregates.container.exec import ExecSpec
from engine.aggregates.container.shared_namespaces import Kind, check_namespace_owner, namespace_owners
from engine.aggregates.container.state import ContainerState
from engine.aggregates.system.id_ranges import STREAM_KEY
from engine.aggregates.values.container.config import ContainerConfig, HostConfig
from engine.aggregates.values.container.id_map import ALL_IDS, NO_RANGE, IdMap, outside, own_range, with_owner
from engine.aggregates.values.container.mounts import MountPoint
from engine.aggregates.values.container.security import apparmor_profile, has_own_range
from engine.aggregates.values.container.selinux import SecurityLabels
from engine.aggregates.values.ids import ContainerID
from engine.drivers.interfaces.identities import Identities
from engine.drivers.interfaces.runtime import RootFilesystem
from engine.drivers.interfaces.storage import RootfsReader
from engine.drivers.interfaces.volume import HostPaths
from engine.eventlog.store import StateStore
from engine.formats.oci import cdi
from engine.formats.oci import spec as oci
from engine.formats.oci.resources import DeviceNode
from engine.formats.oci.spec import is_remapped
from engine.lib.errors import Reason, Rejected
from engine.planning.host_profile import HostProfile
from engine.reactors.container import ids
from engine.reactors.container.devices import ContainerDevices
from engine.reactors.container.networking.etc_files import EtcPaths
from engine.reactors.container.networking.legacy_links import LegacyLinks


class Sandboxing(msgspec.Struct, frozen=True, kw_only=True):
    """Selects the network namespace of a process: a new one, another container's, or the host's.

    Attributes:
        netns_fd: The file descriptor of a new namespace; -1 if an existing one is used.
        path: The path under /proc of another container's namespace, if that is used.
        host: Whether the host's namespace is used.
    """

    netns_fd: int
    path: str = ""
    host: bool = False


class ProcessInput(msgspec.Struct, frozen=True, kw_only=True):
    """The values from which the spec of a process is built.

    Attributes:
        owner_id: The id of the container, the build step or the plugin's process.
        env: The environment, decrypted.
        files: The host paths of generated files, by their path in the container.
        shared: The namespaces of the host or of other containers that the process joins.
        edits: Further additions to the spec, such as mounts and variables, for device requests like `--gpus`.
    """

    owner_id: str
    config: ContainerConfig
    env: tuple[str, ...]
    host: HostConfig
    rootfs: RootFilesystem
    files: Mapping[str, str]
    shared: oci.Shared
    mounts: tuple[MountPoint, ...] = ()
    devices: tuple[DeviceNode, ...] = ()
    edits: cdi.Edits = cdi.Edits()
    selinux: SecurityLabels | None = None


class ProcessSpecs:
    """Builds the OCI specs of containers, execs, build steps and plugins."""

    def __init__(
        self,
        store: StateStore,
        host: HostProfile,
        legacy_links: LegacyLinks,
        devices: ContainerDevices,
        identities: Identities,
        paths: HostPaths,
        rootfs: RootfsReader,
    ) -> None:
        self._store = store
        self._host = host
        self._legacy_links = legacy_links
        self._devices = devices
        self._identities = identities
        self._paths = paths
        self._rootfs = rootfs
        self._traits = host.traits

    async def of_process(self, process: ProcessInput) -> dict[str, Any]:
        """Return the OCI runtime spec, as its JSON document.

        Raises:
            Rejected: The configuration cannot be satisfied on this host.
            DriverError: The user or a device cannot be looked up.
        """
        spec_input = oci.SpecInput(
            container_id=process.owner_id,
            config=process.config,
            env=process.env,
            host=process.host,
            identity=await self._identities.resolve(
                process.config.user, tuple(process.host.group_add or ()), process.rootfs
            ),
            mounts=process.mounts,
            files=process.files,
            shared=process.shared,
            devices=process.devices,
            edits=process.edits,
            traits=self._traits,
            selinux=process.selinux,
            is_egress_restricted=is_egress_restricted(process.host, lambda other: self._store.container(other).host),
            device_numbers=await self._devices.numbers(process.host),
        )
        if oci.uses_init(spec_input) and not self._traits.init_path:
            message = 'exec: "docker-init": executable file not found in $PATH'
            raise Rejected(Reason.SYSTEM, f"{message}: install the package tini, and restart the engine")
        return oci.build_spec(spec_input)

    async def of_container(
        self,
        state: ContainerState,
        rootfs: RootFilesystem,
        mounts: tuple[MountPoint, ...],
        files: EtcPaths,
        sandboxing: Sandboxing,
    ) -> dict[str, Any]:
        """Return the OCI runtime spec for a start. Raises like `of_process`."""
        edits = await self._devices.edits(state.host.device_requests or ())
        node_owner = (
            await self._user_on_host(state.config.user, self.id_map(state), rootfs) if edits.device_nodes else (0, 0)
        )
        process = ProcessInput(
            owner_id=state.container_id,
            config=self._store.unsealed(state).config,
            env=(*self._legacy_links.variables(state), *self._store.env(state)),
            host=state.host,
            rootfs=rootfs,
            files={
                "/etc/resolv.conf": files.resolv_conf,
                "/etc/hostname": files.hostname,
                "/etc/hosts": files.hosts,
            },
            shared=self._shared(state, sandboxing),
            mounts=mounts,
            devices=await self._devices.nodes(state.host, edits, node_owner),
            edits=edits,
            selinux=self._labels(state),
        )
        if process.selinux:
            await self._relabel(process, process.selinux)
        spec = await self.of_process(process)
        binds = [
            (point, await ids.bind_ids(state, point, rootfs, self._identities, self._paths))
            for point in state.mounts
            if point.idmap
        ]
        ids.add_to_spec(spec, state, self.id_map(state), process.files, binds)
        return spec

    async def cdi_devices(self) -> dict[str, dict[str, object]]:
        """See `ContainerDevices.annotations`."""
        return await self._devices.annotations()

    async def with_requested_devices(self, process: ProcessInput) -> ProcessInput:
        """Add the devices of `host.device_requests` to a process that is no container. Raises like `of_process`."""
        if not process.host.device_requests:
            return process
        edits = await self._devices.edits(process.host.device_requests)
        id_map = self._traits.id_map if is_remapped(process.host, self._traits) else None
        owner = await self._user_on_host(process.config.user, id_map, process.rootfs)
        return msgspec.structs.replace(
            process, edits=edits, devices=await self._devices.nodes(process.host, edits, owner)
        )

    async def identity_in(self, owner_id: str, pid: int, rootfs: RootFilesystem, user: str) -> oci.Identity:
        """Look up a user in the files of a running process that is no container. Raises DriverError."""
        return await self._identities.resolve_running(user, (), rootfs, owner_id, pid)

    async def _user_on_host(self, name: str, id_map: IdMap | None, rootfs: RootFilesystem) -> tuple[int, int]:
        """Return the host's uid and gid of a container's user. An id that is not mapped fails the start later."""
        user = await self._identities.resolve(name, (), rootfs)
        id_map = id_map or ALL_IDS
        return outside(id_map.uids, user.uid) or 0, outside(id_map.gids, user.gid) or 0

    def _labels(self, state: ContainerState) -> SecurityLabels | None:
        """Return the container's SELinux labels, unless SELinux was turned off since it was created."""
        return state.selinux if self._host.rules.selinux else None

    async def _relabel(self, process: ProcessInput, labels: SecurityLabels) -> None:
        """Set the SELinux labels of the container's bind mounts.

        The generated files always get the shared label, because another container may join the network, and use them,
        at any time.
        """
        label_by_path = dict.fromkeys(process.files.values(), labels.shared)
        if not process.rootfs.lowers:  # vfs; an overlay gets its label from its mount
            label_by_path[process.rootfs.upper] = labels.mount
        for point in process.mounts:
            modes = point.mode.split(",")
            if "Z" in modes:
                label_by_path[point.source] = labels.mount
            elif "z" in modes or (point.type == "volume" and point.driver == "local"):
                label_by_path[point.source] = labels.shared
        for path, label in label_by_path.items():
            await self._paths.relabel(path, label)

    def namespace_owner(self, state: ContainerState, kind: Kind) -> ContainerState | None:
        """Return the container whose network, PID or IPC namespace this container joins; None if it joins none.

        For example, with `--pid container:db`, the owner of the PID namespace is `db`.

        Raises:
            Rejected: That container is missing, does not run, or does not share the namespace.
        """
        reference = namespace_owners(state.host).get(kind)
        if reference is None:
            return None
        owner = self._store.views.containers.find(reference)
        check_namespace_owner(state, owner, kind)
        return owner

    def namespace_owners(self, state: ContainerState) -> dict[int, str]:
        """Return the containers whose network, PID or IPC namespaces this container joins, as a map from pid to id.

        Raises Rejected if one of them is missing, does not run, or does not share its namespace.
        """
        owners = (self.namespace_owner(state, kind) for kind in (Kind.NETWORK, Kind.PID, Kind.IPC))
        return {owner.pid: owner.container_id for owner in owners if owner is not None}

    def id_map(self, state: ContainerState) -> IdMap | None:
        """Return the uid and gid mapping of a container's user namespace; None if it has no such namespace.

        The mapping is the container's private id range if it has one, and otherwise the engine-wide `userns-remap`
        range.
        """
        if has_own_range(state.host):
            return own_range(self._store.log.state(ID_RANGES, STREAM_KEY).held.get(state.container_id, NO_RANGE))
        return self._traits.id_map if is_remapped(state.host, self._traits) else None

    async def view_of_mount(self, state: ContainerState, point: MountPoint, rootfs: RootFilesystem) -> IdMap | None:
        """Return the id mapping through which a container sees the owners of a mount's files, also while it is stopped.

        Return None if the mount needs no mapping that is specific to this container.

        Raises:
            DriverError: The container's user or the source of the bind cannot be looked up.
        """
        if point.idmap:
            owner, user, maps_root = await ids.bind_ids(state, point, rootfs, self._identities, self._paths)
            return with_owner(self.id_map(state) or ALL_IDS, owner, user=user, root=(0, 0), maps_root=maps_root)
        return self.id_map(state) if has_own_range(state.host) and not ids.is_managed(point) else None

    def _shared(self, state: ContainerState, sandboxing: Sandboxing) -> oci.Shared:
        pids = self.namespace_owner(state, Kind.PID)
        ipc = self.namespace_owner(state, Kind.IPC)
        # To share one of these namespaces, the containers must also share the user namespace to which it belongs.
        owner = self.namespace_owner(state, Kind.NETWORK) or ipc or pids
        return oci.Shared(
            user=f"/proc/{owner.pid}/ns/user" if owner else "",
            pid=f"/proc/{pids.pid}/ns/pid" if pids else "",
            ipc=f"/proc/{ipc.pid}/ns/ipc" if ipc else "",
            shm=f"/proc/{ipc.pid}/root/dev/shm" if ipc else "",
            network=sandboxing.path,
            host_network=sandboxing.host or self._owner_is_on_host(state, Kind.NETWORK),
            host_pids=self._owner_is_on_host(state, Kind.PID),
            host_ipc=self._owner_is_on_host(state, Kind.IPC),
        )

    def _owner_is_on_host(self, state: ContainerState, kind: Kind) -> bool:
        """Return whether a chain of shared namespaces ends in the host's, which a user namespace may not join."""
        if not self._traits.in_user_namespace:
            return False
        host = state.host
        containers = self._store.views.containers
        while (owner_id := namespace_owners(host).get(kind)) and (owner := containers.get(ContainerID(owner_id))):
            host = owner.host
        return {Kind.NETWORK: host.network_mode, Kind.PID: host.pid_mode, Kind.IPC: host.ipc_mode}[kind] == "host"

    async def identity_of_exec(self, state: ContainerState, spec: ExecSpec) -> oci.Identity:
        """Look up the user of an exec in a running container. Raises DriverError."""
        user = spec.user or state.config.user
        groups = tuple(state.host.group_add or ())
        rootfs = self._rootfs.locate(state.container_id, state.layers)
        return await self._identities.resolve_running(user, groups, rootfs, state.container_id, state.pid)

    async def of_exec(
        self, state: ContainerState, spec: ExecSpec, cmd: tuple[str, ...], env: tuple[str, ...]
    ) -> dict[str, Any]:
        """Return the `process` object of an exec: the container's settings, overridden by those of the exec."""
        identity = await self.identity_of_exec(state, spec)
        names = oci.capability_set(state.host, privileged=True if spec.privileged else None)
        process: dict[str, Any] = {
            "args": list(cmd),
            "cwd": spec.working_dir or state.config.working_dir or "/",
            "env": oci.environment(
                (*self._legacy_links.variables(state), *self._store.env(state), *env),
                state.config.hostname,
                identity.home,
                tty=spec.tty,
            ),
            "user": oci.user(identity, state.host.umask),
            "terminal": spec.tty,
            "noNewPrivileges": oci.no_new_privileges(state.host, self._traits),
            "capabilities": oci.capability_sets(names),
            "rlimits": oci.rlimits(state.host.ulimits or (), self._traits.ulimits),
        }
        with suppress(Rejected):  # The device's specification may have been removed since the start.
            cdi.add_groups(process, await self._devices.edits(state.host.device_requests or ()))
        if state.host.oom_score_adj or self._traits.oom_protected:
            process["oomScoreAdj"] = max(state.host.oom_score_adj, self._traits.oom_score_min)
        if self._traits.apparmor:
            process["apparmorProfile"] = apparmor_profile(state.host)
        if (labels := self._labels(state)) and labels.process:
            process["selinuxLabel"] = labels.process
        return process
