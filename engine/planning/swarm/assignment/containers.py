"""The container of a task: the request that creates it, its files, and what its state says about the task.

Source: moby daemon/cluster/executor/container (container.go, controller.go).
"""

import posixpath
from collections.abc import Iterator, Mapping, Sequence
from functools import partial

from msgspec.structs import replace

from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.swarm.task import Claims, Observation, Phase, TaskState, container_of
from engine.aggregates.values.container.config import (
    ContainerConfig,
    Device,
    DriverConfig,
    EndpointConfig,
    EndpointIPAMConfig,
    HostConfig,
    LogConfig,
    Mount,
    NetworkingConfig,
    PortBinding,
)
from engine.aggregates.values.container.health import HealthStatus
from engine.aggregates.values.network.drivers import GATEWAY_NETWORK
from engine.aggregates.values.swarm.cluster import NODE_LABEL as NODE_LABEL
from engine.aggregates.values.swarm.cluster import SECOND_NS, SERVICE_NAME_LABEL
from engine.aggregates.values.swarm.cluster import TASK_LABEL as TASK_LABEL
from engine.aggregates.values.swarm.cluster import TASK_NAME_LABEL as TASK_NAME_LABEL
from engine.aggregates.values.swarm.service import (
    Amounts,
    Confinement,
    DNSConfig,
    FileTarget,
    PortConfig,
    Privileges,
    SELinuxContext,
    ServiceSpec,
    TaskID,
)
from engine.lib.errors import Reason, Rejected
from engine.planning.container.create import Request
from engine.planning.swarm.assignment.items import Assigned, FileItem, NetworkItem, SpecItem, file_key, provided_key
from engine.planning.swarm.confinement import confinement_options
from engine.planning.swarm.devices import device_settings
from engine.planning.swarm.networks import NODE_NETWORKS
from engine.planning.swarm.templates import TaskTemplates

SERVICE_LABEL = "com.docker.swarm.service.id"


def task_of(container: ContainerState) -> TaskID:
    """Return a container's task, or "" for a standalone container, whatever labels it or its image has."""
    task_id = TaskID((container.config.labels or {}).get(TASK_LABEL, ""))
    return task_id if task_id and container_of(task_id) == container.container_id else TaskID("")


def has_data_of_slot(container: ContainerState, task_name: str) -> bool:
    """Whether a container belongs to the same slot as the named task, and can write to a named volume or a bind.

    A slot is one replica of a service. Slots are compared by name, such as `db.1`, because a service that is created
    again has a new id but the same data.
    """
    name = (container.config.labels or {}).get(TASK_NAME_LABEL, "") if task_of(container) else ""
    return name.rpartition(".")[0] == task_name.rpartition(".")[0] and any(
        mount.rw and mount.type in ("volume", "bind") and not mount.anonymous for mount in container.mounts
    )


def task_files(
    task_id: TaskID, revision: SpecItem, templates: TaskTemplates, assigned: Assigned
) -> list[tuple[FileTarget, bytes]]:
    """Return the target and the content of each secret and config file of a task. Raises Rejected.

    Each target's `name` is the absolute path in the container, such as `/run/secrets/password`.
    """
    spec = revision.spec
    items = {
        ref.id: assigned.get(FileItem, file_key(ref.id, revision.editions))
        or assigned.get(FileItem, provided_key(ref.id, task_id))
        for ref in spec.container.references
    }
    values = {key: item.data for key, item in items.items() if item is not None}
    files = []
    for reference in spec.container.references:
        item = items[reference.id]
        label = f"{reference.KIND} {reference.name}"
        target = reference.file
        if target is None:
            continue
        if item is None:
            raise Rejected(Reason.NOT_FOUND, f"{label} not found")
        if item.error:
            raise Rejected(Reason.UNAVAILABLE, f"{label}: {item.error}")
        if item.templating not in ("", "golang"):
            raise Rejected(Reason.INVALID, f"{label}: unrecognized template type {item.templating}")
        path = posixpath.join("/run/secrets" if reference.KIND == "secret" else "/", target.name)
        files.append(
            (replace(target, name=path), templates.content(label, item.data, values) if item.templating else item.data)
        )
    return files


def task_endpoints(task: TaskState, spec: ServiceSpec, assigned: Assigned) -> dict[str, EndpointConfig]:
    """Return the container's networks by name. Raises Rejected."""
    endpoints = {}
    needs_gateway = spec.needs_ingress
    for attachment in spec.task_template.networks:
        item = assigned.get(NetworkItem, attachment.target)
        if item is None:
            if attachment.target not in NODE_NETWORKS:
                raise Rejected(Reason.NOT_FOUND, f"network {attachment.target} not found")
            endpoints[attachment.target] = EndpointConfig()
            continue
        config = EndpointConfig(driver_opts=attachment.driver_opts or None)
        network = item.network
        if network.vni:
            endpoints[network.name] = with_addresses(config, task.addresses[network.id])
            needs_gateway = needs_gateway or network.needs_gateway
        else:
            endpoints[network.name] = replace(config, aliases=(spec.name, *attachment.aliases))
    if needs_gateway:
        # Replies to the mesh's clients must leave by the gateway bridge. Otherwise any other way out is preferred.
        endpoints[GATEWAY_NETWORK] = EndpointConfig(gw_priority=1 if spec.needs_ingress else -1)
    return endpoints


def with_addresses(config: EndpointConfig, addresses: Sequence[str]) -> EndpointConfig:
    """Return an endpoint's settings with fixed addresses: IPv4, and then IPv6 if the network has it."""
    ipam = config.ipam_config or EndpointIPAMConfig()
    return replace(config, ipam_config=replace(ipam, ipv4_address=addresses[0], ipv6_address="".join(addresses[1:])))


def has_other_addresses(container: ContainerState, task: TaskState) -> bool:
    """Whether a task's container was created with IP addresses that differ from those the task has now.

    That happens if the swarm is restored from a backup that was made before the task got its first addresses.
    """
    configured = {ipam.ipv4_address for network in container.networks if (ipam := network.config.ipam_config)}
    return bool(configured) and any(addresses[0] not in configured for addresses in task.addresses.values())


def container_request(
    task: TaskState, spec: ServiceSpec, endpoints: Mapping[str, EndpointConfig], files: Mapping[str, str]
) -> Request:
    """Return the request that creates a task's container.

    Args:
        task: The task.
        spec: The task's spec, with the templates filled in.
        endpoints: The endpoints by the name of the network. The first is the network mode.
        files: For each secret and config, by its path in the container, its path on the node.
    """
    container = spec.container
    bindings: dict[str, tuple[PortBinding, ...]] = {}
    for port in spec.endpoint.ports:
        if not port.is_ingress:
            key = port.target
            bindings[key] = (*bindings.get(key, ()), PortBinding(host_port=str(port.published_port or "")))
    config = ContainerConfig(
        image=container.image,
        entrypoint=container.command or None,
        cmd=container.args or None,
        env=(*container.env, *_resource_variables(task.claims)),
        hostname=container.hostname,
        user=container.user,
        working_dir=container.dir,
        tty=container.tty,
        open_stdin=container.open_stdin,
        stop_signal=container.stop_signal,
        stop_timeout=max(0, -(-container.stop_grace_ns // SECOND_NS)),
        healthcheck=container.healthcheck,
        exposed_ports={key: {} for key in bindings} or None,
        labels={
            **container.labels,
            NODE_LABEL: task.node_id,
            SERVICE_LABEL: task.service_id,
            TASK_LABEL: task.id,
            SERVICE_NAME_LABEL: spec.name,
            "com.docker.swarm.task": "",
            TASK_NAME_LABEL: task.name_in(spec.name),
        },
    )
    binds = (Mount(type="bind", source=source, target=target, read_only=True) for target, source in files.items())
    host = replace(
        _host_config(spec),
        mounts=(*container.mounts, *binds),
        port_bindings=bindings,
        network_mode=next(iter(endpoints), ""),
    )
    return Request(
        config=config,
        host=host,
        networking=NetworkingConfig(endpoints_config=endpoints),
        task_files=frozenset(files.values()),
    )


def with_volumes(request: Request, mounted: Sequence[tuple[str, bool]]) -> Request:
    """Replace the mounts of cluster volumes by bind mounts and devices.

    Args:
        request: The request from `container_request`.
        mounted: For each mount of a cluster volume in turn, its path on the node and whether that is a block device.
    """
    remaining = iter(mounted)
    mounts = []
    devices = list(request.host.devices or ())
    for mount in request.host.mounts or ():
        if mount.type != "cluster":
            mounts.append(mount)
            continue
        path, is_device = next(remaining)
        if is_device:
            access = "r" if mount.read_only else "rw"
            devices.append(Device(path_on_host=path, path_in_container=mount.target, cgroup_permissions=access))
        else:
            mounts.append(replace(mount, type="bind", source=path))
    return replace(request, host=replace(request.host, mounts=tuple(mounts), devices=tuple(devices) or None))


def _host_config(spec: ServiceSpec) -> HostConfig:
    container = spec.container
    resources = spec.resources
    log = spec.task_template.log_driver or DriverConfig()
    limits = resources.limits or Amounts()
    dns = container.dns_config or DNSConfig()
    swap = resources.swap_bytes
    lines = [line.split() for line in container.hosts]
    return replace(
        device_settings(spec),
        nano_cpus=limits.nano_cpus,
        memory=limits.memory_bytes,
        memory_swap=0 if swap is None else -1 if swap < 0 else limits.memory_bytes + swap,
        memory_swappiness=None if resources.memory_swappiness == -1 else resources.memory_swappiness,
        pids_limit=limits.pids or None,
        ulimits=container.ulimits or None,
        init=container.init,
        log_config=LogConfig(type=log.name, config=log.options),
        cap_add=container.capability_add or None,
        cap_drop=container.capability_drop or None,
        dns=dns.nameservers or None,
        dns_search=dns.search or None,
        dns_options=dns.options or None,
        extra_hosts=tuple(f"{name}:{line[0]}" for line in lines for name in line[1:]) or None,
        group_add=container.groups or None,
        oom_score_adj=container.oom_score_adj,
        readonly_rootfs=container.read_only,
        security_opt=(*_security_options(container.privileges or Privileges()), *confinement_options(container))
        or None,
        sysctls=container.sysctls or None,
    )


def _security_options(privileges: Privileges) -> Iterator[str]:
    if privileges.credential_spec is not None:
        # As with dockerd on Linux, the container is refused: it must not run without the account that it asks for.
        yield from (f"credentialspec={kind}://{place}" for kind, place in privileges.credential_spec.sources.items())
    selinux = privileges.selinux or SELinuxContext()
    seccomp = privileges.seccomp or Confinement()
    if selinux.disable:
        yield "label=disable"
    else:
        parts = {"user": selinux.user, "role": selinux.role, "type": selinux.type, "level": selinux.level}
        yield from (f"label={name}:{value}" for name, value in parts.items() if value)
    if seccomp.mode.lower() == "unconfined":
        yield "seccomp=unconfined"
    elif seccomp.mode.lower() == "custom":
        yield f"seccomp={seccomp.profile.decode(errors='replace')}"
    if (privileges.app_armor or Confinement()).mode.lower() == "disabled":
        yield "apparmor=unconfined"
    if privileges.no_new_privileges:
        yield "no-new-privileges=true"


def generic_claims(claims: Claims) -> dict[str, int]:
    """Return the amount of each generic resource, such as GPUs, among reserved resources.

    The result has the form of `NodeDescription.generic_resources`.
    """
    return {key.removeprefix("resource:"): amount for key, amount in claims.items() if key.startswith("resource:")}


def _resource_variables(claims: Claims) -> list[str]:
    values: dict[str, list[str]] = {}
    for key, amount in generic_claims(claims).items():
        kind, _, name = key.partition("=")
        values.setdefault(kind.upper(), []).append(name or str(amount))
    return [f"DOCKER_RESOURCE_{kind}={','.join(entries)}" for kind, entries in values.items()]


def observe(container: ContainerState, *, is_wanted: bool) -> Observation:
    """Return a task's status, derived from its container. With a health check, a task is running once it is healthy."""
    observation = partial(Observation, has_container=True, pid=container.pid, exit_code=container.exit_code)
    health = container.health.status
    if container.alive and health in (HealthStatus.NONE, HealthStatus.HEALTHY):
        ports = (
            PortConfig(
                protocol=port.protocol,
                target_port=port.container_port,
                published_port=port.host_port,
                publish_mode="host",
            )
            for port in container.ports
        )
        return observation(phase=Phase.RUNNING, ports=tuple(dict.fromkeys(ports)))
    if container.alive or container.starting:
        return observation(phase=Phase.STARTING)
    if not is_wanted:
        return observation(phase=Phase.SHUTDOWN)
    if container.failed_run:
        return observation(phase=Phase.FAILED, error=f"starting container failed: {container.error}")
    if not container.exits:
        if container.status is Status.CREATED:
            return observation(phase=Phase.READY)
        return observation(phase=Phase.FAILED, error=container.error or f"No such container: {container.container_id}")
    causes = [f"task: non-zero exit ({container.exit_code})"] if container.exit_code else []
    if health is HealthStatus.UNHEALTHY:
        causes.append("dockerexec: unhealthy container")
    if container.oom_killed and causes:
        causes.append("out of memory")
    return observation(phase=Phase.FAILED if causes else Phase.COMPLETE, error=": ".join(causes))
