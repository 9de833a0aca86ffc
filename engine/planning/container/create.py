"""Plans a new container: its configuration, networks, mounts and links, from a request and the projections. Pure.

Owns the daemon's defaults and the order of checks; the rules themselves are beside the container
aggregate.
Does not know: HTTP, the kernel, keys, the log. The caller passes in names and ids.
"""

from collections.abc import Callable, Mapping
from typing import Protocol

import msgspec
from msgspec.structs import replace

from engine.aggregates.container.commands import CreateContainer
from engine.aggregates.container.decide import SHARED_NETWORK_IS_FIXED
from engine.aggregates.container.egress_rules import check_egress, check_egress_network
from engine.aggregates.container.id_rules import check_ids
from engine.aggregates.container.log_options import check_log_options, with_daemon_defaults
from engine.aggregates.container.mount_rules import following_data_root, mount_points
from engine.aggregates.container.rules import HOST_NETWORK_AND_LINKS, RuleFacts, check, check_namespaces
from engine.aggregates.container.shared_namespaces import Kind, namespace_owners
from engine.aggregates.container.state import ContainerState
from engine.aggregates.image.image import ImageState
from engine.aggregates.values.container.config import (
    ContainerConfig,
    EndpointConfig,
    HostConfig,
    LogConfig,
    NetworkingConfig,
    RestartPolicy,
)
from engine.aggregates.values.container.links import Link, parse_link
from engine.aggregates.values.container.mounts import MountPoint
from engine.aggregates.values.container.security import OWN_RANGE, has_own_range, is_privileged_inside
from engine.aggregates.values.container.selinux import SecurityLabels, labels_of, unused_level
from engine.aggregates.values.ids import RESTRICTED_NAME, ContainerID, VolumeName, short
from engine.aggregates.values.network.endpoints import NetworkAttachment
from engine.aggregates.values.network.ports import exposed_ports, normalized_bindings, port_requests
from engine.aggregates.values.sizes import check_name_length, check_texts
from engine.aggregates.values.volume.drivers import DOCKERS, LOCAL, VolumeDriver
from engine.aggregates.volume import CreateVolume
from engine.config.daemon import DaemonConfig
from engine.lib.errors import Reason, Rejected
from engine.planning.container.hooks import with_confinement_of_service
from engine.planning.container.imported import ContainerOrigin
from engine.planning.container.labels import label_warnings
from engine.planning.container.port_holds import check_hold_label
from engine.planning.container.start_order import with_inherited_dependencies
from engine.planning.network.ipam import check_endpoint
from engine.planning.volume import check_driver, mount_options
from engine.projections.containers import Containers
from engine.projections.images import Images
from engine.projections.networks import Networks
from engine.projections.volumes import Volumes

ANONYMOUS_LABEL = "com.docker.volume.anonymous"


class LiveViews(Protocol):
    """The projections that a plan reads."""

    @property
    def containers(self) -> Containers: ...

    @property
    def images(self) -> Images: ...

    @property
    def networks(self) -> Networks: ...

    @property
    def volumes(self) -> Volumes: ...


class Request(msgspec.Struct, frozen=True, kw_only=True):
    """A client's request to create a container.

    `host.network_mode` names the container's network. If `networking` names any networks, it joins those instead.
    """

    config: ContainerConfig
    host: HostConfig
    networking: NetworkingConfig = NetworkingConfig()
    task_files: frozenset[str] = frozenset()
    """The sources of those mounts that are a task's secrets and configs."""
    inherited_volumes: Mapping[str, str] = {}
    """The volume to use at each path where the container would get a new, anonymous one."""
    origin: ContainerOrigin | None = None
    """Set for an import. The configuration is then complete: it has the defaults of its image and of dockerd."""

    @property
    def image(self) -> str:
        return self.config.image if self.origin is None else self.origin.image


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    """A planned container.

    Attributes:
        command: The command that creates the container. It has no name yet if the client gave none. It also lacks the
            environment (`env`), which the caller encrypts and adds.
    """

    command: CreateContainer
    env: tuple[str, ...]
    warnings: tuple[str, ...]


class ContainerPlanner:
    """Plans new containers.

    Args:
        views: The existing objects.
        daemon: The daemon's configuration, for the defaults.
        facts: What the host supports.
        hostname: The host's own name.
        new_name: Returns a new name for an anonymous volume with each call.
    """

    def __init__(
        self, views: LiveViews, daemon: DaemonConfig, facts: RuleFacts, *, hostname: str, new_name: Callable[[], str]
    ) -> None:
        self._views = views
        self._daemon = daemon
        self._facts = facts
        self._hostname = hostname
        self._new_name = new_name

    def plan(
        self,
        request: Request,
        image: ImageState,
        config: ContainerConfig,
        container_id: ContainerID,
        *,
        name: str,
        at: int,
    ) -> Plan:
        """Plan one container, whose `config` is already merged with the image's.

        Raises:
            Rejected: For the first rule that is broken.
        """
        host, warnings = self.checked(request, config)
        if request.origin is None:
            check_texts("the labels of the container and its image are", config.labels or {})
        check_log_options(host.log_config, self._facts.log_drivers)
        port_requests(config.exposed_ports or {}, host.port_bindings or {}, host.publish_all_ports)
        host = replace(host, port_bindings=host.port_bindings and normalized_bindings(host.port_bindings))
        # Images may expose ranges, but clients parse each key of a container as one port.
        config = replace(config, exposed_ports={port: {} for port in exposed_ports(config.exposed_ports or ())} or None)
        config = self._with_hostname(config, host, container_id)
        config = with_inherited_dependencies(config, self._views.containers)
        mounts = self._mounts(config, host, request)
        runtime = host.runtime or self._daemon.default_runtime
        if runtime in self._daemon.runtimes and any(point.subpath or point.type == "image" for point in mounts):
            raise Rejected(Reason.NOT_IMPLEMENTED, f"runtime {runtime}: image mounts and subpaths are not supported")
        check_ids(host, mounts, self._facts, runtime if runtime in self._daemon.runtimes else "")
        command = CreateContainer(
            container_id=container_id,
            at=at,
            name=name,
            image_id=image.image_id,
            layers=image.chain,
            config=replace(config, env=None),
            env=None,
            host=host,
            networks=() if config.network_disabled else self._attachments(host, request.networking),
            mounts=tuple(replace(mount, is_task_file=mount.source in request.task_files) for mount in mounts),
            selinux=self._labels(host, container_id),
            links=self._links(host),
            platform=image.platform.os if image.platform is not None else "linux",
            runtime=runtime,
        )
        command = command if request.origin is None else request.origin.applied_to(command)
        about_labels = label_warnings(config, host, command.mounts)
        return Plan(command=command, env=config.env or (), warnings=(*warnings, *about_labels))

    def checked(self, request: Request, config: ContainerConfig) -> tuple[HostConfig, tuple[str, ...]]:
        """Check a new container's settings, such as its namespaces and limits, without its image. Raises Rejected.

        Return the host configuration with the defaults filled in, and the warnings for the client.
        """
        check_namespaces(request.config if request.origin is None else ContainerConfig(), request.host)
        if request.origin is None:
            host = self._with_defaults(with_confinement_of_service(request.host, request.config, self._find_container))
        else:  # A default such as max-size would delete its earlier output.
            host = replace(self._with_defaults(request.host), log_config=request.host.log_config)
        host, warnings = check(config, host, self._facts)
        check_egress(host, self._host_of, obstacle=self._facts.egress_obstacle, remapped=self._facts.remapped)
        return host, (*warnings, *check_hold_label(config.labels, self._daemon))

    def _host_of(self, container_id: str) -> HostConfig:
        state = self._views.containers.get(ContainerID(container_id))
        return HostConfig() if state is None else state.host

    def _labels(self, host: HostConfig, container_id: ContainerID) -> SecurityLabels | None:
        if self._facts.selinux is None:
            return None
        used = {state.selinux.level for state in self._views.containers if state.selinux}
        shared = [
            self._find_container(name).selinux
            for kind, name in namespace_owners(host).items()
            if kind is not Kind.NETWORK
        ]
        return labels_of(host, self._facts.selinux, unused_level(container_id, used), shared)

    def _with_defaults(self, host: HostConfig) -> HostConfig:
        daemon = self._daemon
        mode = host.network_mode if host.network_mode not in ("", "default") else "bridge"
        log = with_daemon_defaults(host.log_config, LogConfig(type=daemon.log_driver, config=daemon.log_opts))
        if daemon.default_userns_mode == "auto" and host.userns_mode != "host" and not has_own_range(host):
            host = replace(host, security_opt=(*(host.security_opt or ()), OWN_RANGE))
        return replace(
            host,
            network_mode=self._resolved(mode),
            pid_mode=self._resolved(host.pid_mode),
            ipc_mode=self._resolved(host.ipc_mode) or daemon.default_ipc_mode,
            cgroupns_mode=host.cgroupns_mode
            or ("private" if is_privileged_inside(host) else "")
            or (daemon.default_cgroupns_mode if self._facts.cgroup_v2 or not host.privileged else "")
            or ("private" if self._facts.cgroup_v2 else "host"),
            shm_size=host.shm_size or daemon.default_shm_size_bytes,
            memory_swap=host.memory_swap or (2 * host.memory if host.memory > 0 else 0),
            oom_kill_disable=bool(host.oom_kill_disable),
            pids_limit=host.pids_limit if host.pids_limit is not None and host.pids_limit > 0 else None,
            log_config=log,
            restart_policy=replace(host.restart_policy, name=host.restart_policy.name or "no")
            if host.restart_policy != RestartPolicy()
            else RestartPolicy(name="no"),
        )

    def _resolved(self, mode: str) -> str:
        """Replace the name in `container:web` by the container's id, so that the mode stays valid after a rename."""
        kind, _, reference = mode.partition(":")
        if kind != "container" or not reference:
            return mode
        return f"container:{self._find_container(reference).container_id}"

    def _find_container(self, reference: str) -> ContainerState:
        """Find another container that the request names.

        The error is INVALID, not NOT_FOUND, because clients take a 404 for a missing image and pull it.
        """
        try:
            return self._views.containers.find(reference)
        except Rejected as error:
            raise Rejected(Reason.INVALID, error.message) from error

    def _with_hostname(self, config: ContainerConfig, host: HostConfig, container_id: ContainerID) -> ContainerConfig:
        if config.hostname:
            return config
        if host.network_mode.startswith("container:"):
            owner: ContainerState = self._views.containers.find(host.network_mode.partition(":")[2])
            return replace(config, hostname=owner.config.hostname, domainname=owner.config.domainname)
        hostname = self._hostname if host.network_mode == "host" else short(container_id)
        return replace(config, hostname=hostname)

    def _mounts(self, config: ContainerConfig, host: HostConfig, request: Request) -> tuple[MountPoint, ...]:
        origin = request.origin

        def mounts_of(reference: str) -> tuple[MountPoint, ...]:
            return self._find_container(reference).mounts if origin is None else ()

        points = mount_points(config, host, new_name=self._new_name, mounts_of=mounts_of)
        points = points if origin is None else origin.all_mounts(points)
        points = tuple(
            replace(point, name=request.inherited_volumes.get(point.destination, point.name))
            if point.anonymous
            else point
            for point in points
        )
        return tuple(self._with_source(following_data_root(point, host, self._daemon.data_root)) for point in points)

    def _with_source(self, point: MountPoint) -> MountPoint:
        if point.type == "image":
            image = self._views.images.find(point.source)
            return replace(point, image_id=image.image_id, layers=image.chain)
        if point.type != "volume":
            return point
        existing = self._views.volumes.get(VolumeName(point.name))
        if existing is not None and point.driver in (LOCAL.name, existing.driver.removesuffix(":latest")):
            point = replace(point, driver=existing.driver)  # `-v name:/path` means the volume of any driver
        if existing is None:
            drivers = self._facts.volume_drivers
            quotas = self._facts.volume_quotas
            check_driver(point.name, point.driver, point.volume_options or {}, drivers, quotas=quotas)
        return point.in_data_root(self._daemon.data_root)

    def _attachments(self, host: HostConfig, networking: NetworkingConfig) -> tuple[NetworkAttachment, ...]:
        """Return the requested networks: first that of the network mode, then the others in the given order.

        If others are named, and that of the network mode is not among them, the container joins only the others.
        """
        configs: Mapping[str, EndpointConfig | None] = networking.endpoints_config or {}
        if host.network_mode.startswith("container:"):
            return ()
        joins_network_mode = not configs or any(self._same_network(name, host.network_mode) for name in configs)
        requested = {host.network_mode: EndpointConfig()} if joins_network_mode else {}
        for name, config in configs.items():
            key = host.network_mode if self._same_network(name, host.network_mode) else name
            requested[key] = config or EndpointConfig()
        if host.network_mode == "host" and set(requested) != {"host"}:
            raise Rejected(Reason.INVALID, SHARED_NETWORK_IS_FIXED)
        return tuple(self._attachment(name, config, host) for name, config in requested.items())

    def _same_network(self, first_name: str, second_name: str) -> bool:
        if first_name == second_name or (first_name == "default" and second_name == "bridge"):
            return True
        first, second = (self._views.networks.lookup(name) for name in (first_name, second_name))
        return first is not None and first is second

    def _attachment(self, name: str, config: EndpointConfig, host: HostConfig) -> NetworkAttachment:
        network = self._views.networks.lookup(name)
        if host.links and name == host.network_mode and not config.links and host.on_user_network:
            # On a user's network, `--link` is a setting of the endpoint. The CLI sends it in both places.
            config = replace(config, links=host.links)
        if network is not None:
            check_egress_network(host, network.settings.name, network.settings.driver)
        try:
            check_endpoint(network, config)
        except Rejected as error:
            raise Rejected(error.reason, f"invalid config for network {name}: {error.message}") from error
        return NetworkAttachment(name=name if network is None else network.settings.name, config=config)

    def _links(self, host: HostConfig) -> tuple[Link, ...]:
        """Return the legacy links, which apply only to the default network. Source: moby `registerLinks`."""
        links: dict[str, Link] = {}
        for text in host.links or ():
            name, alias = parse_link(text)
            if host.on_user_network:
                continue
            linked = self._linked(name)
            while linked.host.network_mode.startswith("container:"):
                linked = self._linked(linked.host.network_mode.partition(":")[2])
            if linked.host.network_mode == "host":
                raise Rejected(Reason.INVALID, HOST_NETWORK_AND_LINKS)
            links.setdefault(alias, Link(container_id=linked.container_id, name=linked.name, alias=alias))
        return tuple(links.values())

    def _linked(self, name: str) -> ContainerState:
        try:
            return self._find_container(name)
        except Rejected as error:
            raise Rejected(error.reason, f"could not get container for {name}: {error.message}") from error


def volumes_of(command: CreateContainer, drivers: Mapping[str, VolumeDriver] = DOCKERS) -> tuple[CreateVolume, ...]:
    """Return commands for the volumes that a container needs, each once. Existing volumes are unchanged."""
    volumes: dict[str, CreateVolume] = {}
    for point in command.mounts:
        if point.type == "volume" and point.name not in volumes:
            labels = {**(point.volume_labels or {}), **({ANONYMOUS_LABEL: ""} if point.anonymous else {})}
            volumes[point.name] = CreateVolume(
                name=VolumeName(point.name),
                at=command.at,
                driver=point.driver,
                options=point.volume_options or {},
                labels=labels,
                anonymous=point.anonymous,
                mount_options=mount_options(point.driver, point.volume_options or {}, drivers),
            )
    return tuple(volumes.values())


def checked_name(name: str, *, existing: bool = False) -> str:
    """Return a container's name without its slash. Raises Rejected(INVALID) in moby's words.

    The name of an `existing` container, which is imported from Docker, may have any length.
    """
    bare = name.removeprefix("/")
    if not existing:
        check_name_length("container", bare)
    if not RESTRICTED_NAME.fullmatch(bare):
        rule = "name must be at least 2 characters" if len(bare) < 2 else "only [a-zA-Z0-9][a-zA-Z0-9_.-] are allowed"
        raise Rejected(Reason.INVALID, f"invalid container name ({bare}): {rule}")
    return bare
