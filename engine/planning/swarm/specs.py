"""The rules that a service's spec must follow by itself, and its defaults.

Messages are those of swarmkit manager/controlapi/service.go and moby daemon/cluster/convert.
"""

from collections import Counter
from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from engine.aggregates.swarm.task import TaskState
from engine.aggregates.values.container.config import HealthConfig, Mount
from engine.aggregates.values.image.reference import parse
from engine.aggregates.values.network.subnet import parse_address
from engine.aggregates.values.swarm.cluster import NodeDescription, refused
from engine.aggregates.values.swarm.service import (
    DEFAULT_UPDATE,
    MONITOR_NS,
    Amounts,
    ConfigReference,
    Confinement,
    ContainerSpec,
    CredentialSpec,
    DNSConfig,
    Empty,
    EndpointSpec,
    FileTarget,
    Placement,
    Privileges,
    Replicated,
    ReplicatedJob,
    Requirements,
    ServiceMode,
    ServiceSpec,
    TaskID,
    UpdatePolicy,
)
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat import regexp
from engine.planning.swarm.constraints import parse_constraint
from engine.planning.swarm.templates import TaskTemplates

SLOTS_MAX = 20_000
"""The most slots of a service. A plan reads all tasks of its service, and the leader does nothing else meanwhile."""
PREFERENCES_MAX = 32
CONSTRAINTS_MAX = 128
SPEC_BYTES_MAX = 1 << 20
MILLISECOND_NS = 1_000_000
_DNS_NAME = regexp.compile(r"[a-zA-Z0-9](?:[-_a-zA-Z0-9]*[a-zA-Z0-9])?")
_OWNER = regexp.compile(r"[0-9]{0,9}")


def require(condition: object, message: str) -> None:
    """Raise Rejected INVALID unless the condition is true."""
    if not condition:
        raise refused("InvalidArgument", message)


def unsupported(what: str) -> Rejected:
    return Rejected(Reason.NOT_IMPLEMENTED, f"{what}: not supported by this engine (not implemented)")


def check_dns_name(name: str) -> None:
    """Check the name of a service or network. Raises Rejected."""
    require(name, "meta: name must be provided")
    require(_DNS_NAME.fullmatch(name), "name must be valid as a DNS name component")
    require(len(name) <= 63, "name must be 63 characters or fewer")


def checked_spec(spec: ServiceSpec) -> ServiceSpec:
    """Validate a service's spec, and return it in the normalized form in which it is stored. Raises Rejected.

    The result has exactly one mode. Some empty options, such as a port's protocol, get their default.
    """
    task = spec.task_template
    restart = spec.task_template.restart_policy
    require(len(msgspec.msgpack.encode(spec)) <= SPEC_BYTES_MAX, f"a spec must be at most {SPEC_BYTES_MAX} bytes")
    check_dns_name(spec.name)
    if task.runtime not in ("", "container", "plugin"):
        raise unsupported(f"services of the runtime {task.runtime}")
    if task.runtime == "plugin" or task.plugin_spec is not None:
        _check_plugin(spec)
    _check_resources(spec.resources)
    _check_placement(spec.placement)
    if restart is not None:
        require(restart.delay_ns >= 0, "TaskSpec: restart-delay cannot be negative")
        require((restart.window or 0) >= 0, "TaskSpec: restart-window cannot be negative")
        condition = choice(restart.condition, ("any", "none", "on-failure"), 'invalid RestartCondition: "{}"')
        restart = replace(restart, condition=condition, max_attempts=restart.max_attempts or 0)
    require(not (spec.mode.is_job and spec.update_config), "Jobs may not have an update config")
    task = replace(
        task,
        container_spec=spec.container if task.plugin_spec else _checked_container(spec.container),
        restart_policy=restart,
        networks=task.networks or spec.networks,
        runtime=task.runtime or "container",
    )
    spec = replace(
        spec,
        task_template=task,
        mode=ServiceMode(everywhere=Empty()) if task.plugin_spec else _checked_mode(spec.mode),
        networks=(),
        update_config=spec.update_config and _checked_update_policy(spec.update_config),
        rollback_config=spec.rollback_config and _checked_update_policy(spec.rollback_config),
        endpoint_spec=spec.endpoint_spec and _checked_endpoint(spec.endpoint_spec),
    )
    try:
        TaskTemplates(spec, TaskState(id=TaskID("")), NodeDescription()).container()
    except Rejected as error:
        raise refused("InvalidArgument", error.message) from error
    return spec


def with_defaults(spec: ServiceSpec) -> ServiceSpec:
    """Return the spec with all settings that apply although the user left them out (`?insertDefaults`)."""
    container = spec.container
    resources = spec.resources
    restart = spec.restart
    task = replace(
        spec.task_template,
        container_spec=replace(
            container, stop_grace_period=container.stop_grace_ns, dns_config=container.dns_config or DNSConfig()
        ),
        resources=replace(
            resources, limits=resources.limits or Amounts(), reservations=resources.reservations or Amounts()
        ),
        restart_policy=replace(restart, delay=restart.delay_ns, max_attempts=restart.max_attempts or 0),
        placement=spec.placement,
    )
    if spec.mode.is_job:
        return replace(spec, task_template=task)
    update, rollback = (
        replace(policy, monitor=policy.monitor or MONITOR_NS) if policy else DEFAULT_UPDATE
        for policy in (spec.update_config, spec.rollback_config)
    )
    return replace(spec, task_template=task, update_config=update, rollback_config=rollback)


def choice(value: str, allowed: Sequence[str], refusal: str) -> str:
    """Return one of the allowed values in lower case, by default the first. Raises Rejected with `refusal`."""
    if value and value.lower() not in allowed:
        raise Rejected(Reason.INVALID, refusal.format(value))
    return value.lower() or allowed[0]


def _check_plugin(spec: ServiceSpec) -> None:
    task = spec.task_template
    plugin = spec.task_template.plugin_spec
    if plugin is None or task.runtime != "plugin" or spec.container != ContainerSpec():
        raise Rejected(Reason.INVALID, "mismatched Runtime and *Spec fields")
    require(replace(spec.mode, everywhere=None) == ServiceMode(), "plugins must use global mode")
    require(not (task.networks or spec.networks or spec.endpoint.ports), "plugins can have neither networks nor ports")
    require(plugin.remote and parse(plugin.remote) and plugin.local_name, "PluginSpec: remote must be provided")


def _checked_mode(mode: ServiceMode) -> ServiceMode:
    if sum(field is not None for field in msgspec.structs.astuple(mode)) > 1:
        raise Rejected(Reason.INVALID, "must specify only one service mode")
    if (job := mode.replicated_job) is not None:
        concurrent = 1 if job.max_concurrent is None else job.max_concurrent
        total = concurrent if job.total_completions is None else job.total_completions
        mode = ServiceMode(replicated_job=ReplicatedJob(max_concurrent=concurrent, total_completions=total))
    elif not mode.is_global and (mode.replicated is None or mode.replicated.replicas is None):
        mode = ServiceMode(replicated=Replicated(replicas=1))
    require(mode.slots <= SLOTS_MAX, f"a service can have at most {SLOTS_MAX} replicas or completions")
    return mode


def _checked_update_policy(policy: UpdatePolicy) -> UpdatePolicy:
    require(policy.delay >= 0, "TaskSpec: update-delay cannot be negative")
    require(policy.monitor >= 0, "TaskSpec: update-monitor cannot be negative")
    require(
        0 <= policy.max_failure_ratio <= 1, "TaskSpec: update-maxfailureratio cannot be less than 0 or bigger than 1"
    )
    action = choice(policy.failure_action, ("pause", "continue", "rollback"), "unrecognized update failure action {}")
    order = choice(policy.order, ("stop-first", "start-first"), "unrecognized update order {}")
    return replace(policy, failure_action=action, order=order)


def _checked_endpoint(endpoint: EndpointSpec) -> EndpointSpec:
    mode = choice(endpoint.mode, ("vip", "dnsrr"), 'invalid resolution mode: "{}"')
    ports = tuple(
        replace(
            port,
            protocol=choice(port.protocol, ("tcp", "udp", "sctp"), 'invalid protocol: "{}"'),
            publish_mode=choice(port.publish_mode, ("ingress", "host"), 'invalid publish mode: "{}"'),
        )
        for port in endpoint.ports
    )
    require(
        mode == "vip" or not any(port.is_ingress for port in ports),
        "EndpointSpec: port published with ingress mode can't be used with dnsrr mode",
    )
    places = [port.place for port in ports if port.published_port]
    require(len(set(places)) == len(places), "EndpointSpec: duplicate published ports provided")
    require(all(port.target_port for port in ports), "EndpointSpec: a target port must be provided")
    return EndpointSpec(mode=mode, ports=ports)


def _check_resources(resources: Requirements) -> None:
    for amounts in filter(None, (resources.limits, resources.reservations)):
        cpus = amounts.nano_cpus
        memory = amounts.memory_bytes
        require(not cpus or cpus >= 1_000_000, f"invalid cpu value {cpus / 1e9:g}: Must be at least 0.001")
        require(not memory or memory >= 4 << 20, f"invalid memory value {memory}: Must be at least 4MiB")
    if resources.swap_bytes is not None:
        require(resources.limits and resources.limits.memory_bytes, "memory swap provided, but no memory-limit was set")
        require(resources.swap_bytes >= -1, "memory swap must be -1 or more")
    require(-1 <= (resources.memory_swappiness or 0) <= 100, "memory swappiness must be -1, or between 0 and 100")


def _check_placement(placement: Placement) -> None:
    require(len(placement.preferences) <= PREFERENCES_MAX, f"at most {PREFERENCES_MAX} preferences are allowed")
    require(len(placement.constraints) <= CONSTRAINTS_MAX, f"at most {CONSTRAINTS_MAX} constraints are allowed")
    for constraint in placement.constraints:
        parse_constraint(constraint)


def _checked_container(container: ContainerSpec) -> ContainerSpec:
    require(container.image, "ContainerSpec: image reference must be provided")
    try:
        parse(container.image)
    except Rejected as error:
        raise refused("InvalidArgument", f'ContainerSpec: "{container.image}" is not a valid repository/tag') from error
    for target, count in Counter(mount.target for mount in container.mounts).items():
        require(count == 1, f"ContainerSpec: duplicate mount point: {target}")
    health = container.healthcheck or HealthConfig()
    periods = {
        "Interval": health.interval,
        "Timeout": health.timeout,
        "StartPeriod": health.start_period,
        "StartInterval": health.start_interval,
    }
    for name, period in periods.items():
        require(
            not period or period >= MILLISECOND_NS, f"ContainerSpec: {name} in HealthConfig cannot be less than 1ms"
        )
    require(health.retries >= 0, "ContainerSpec: Retries in HealthConfig cannot be negative")
    privileges = container.privileges or Privileges()
    if privileges.credential_spec is not None:
        _check_credentials(privileges.credential_spec, container)
    choice(
        (privileges.seccomp or Confinement()).mode, ("default", "unconfined", "custom"), 'invalid seccomp mode: "{}"'
    )
    choice((privileges.app_armor or Confinement()).mode, ("default", "disabled"), 'invalid AppArmor mode: "{}"')
    _check_references(container)
    for server in filter(None, container.dns_config.nameservers if container.dns_config else ()):
        parse_address(server)
    isolation = choice(container.isolation, ("default",), "invalid isolation '{}' on linux")
    return replace(container, isolation=isolation, mounts=tuple(map(_checked_mount, container.mounts)))


def _checked_mount(mount: Mount) -> Mount:
    kind = choice(mount.type, ("bind", "volume", "tmpfs", "image", "cluster"), 'invalid MountType: "{}"')
    if kind == "cluster":
        require(mount.source, "ContainerSpec: a cluster mount needs a volume or a group as its source")
        require(
            ".Node" not in mount.source.partition("{{")[2],
            "ContainerSpec: the source of a cluster mount cannot use .Node, because the volume is chosen first",
        )
        options = (mount.bind_options, mount.volume_options, mount.image_options, mount.tmpfs_options)
        require(not any(options), "ContainerSpec: a cluster mount cannot have the options of another type")
    return replace(mount, type=kind)


def _check_credentials(credentials: CredentialSpec, container: ContainerSpec) -> None:
    kinds = [f'"{kind}"' for kind in credentials.sources]
    if len(kinds) != 1:
        message = 'must either provide "file", "registry", or "config" for credential spec'
        if kinds:
            first = ", ".join(kinds[:-1]) + ("," if len(kinds) > 2 else "")
            message = f"cannot specify both {first} and {kinds[-1]} credential specs"
        raise Rejected(Reason.INVALID, f"invalid CredentialSpec: {message}")
    require(
        credentials.config in ("", *(config.id for config in container.configs if config.runtime is not None)),
        f"CredentialSpec references config '{credentials.config}', "
        "but that config isn't in config references with RuntimeTarget",
    )


def _check_references(container: ContainerSpec) -> None:
    for config in container.configs:
        if (config.file is None) == (config.runtime is None):
            message = "cannot specify both File and Runtime" if config.file else "either File or Runtime should be set"
            raise Rejected(Reason.INVALID, f"invalid Config: {message}")
    targets: dict[tuple[str, str], str] = {}
    for reference in container.references:
        kind = reference.KIND
        file = reference.file or FileTarget()
        require(reference.id and reference.name, f"malformed {kind} reference")
        if isinstance(reference, ConfigReference) and reference.runtime is not None:
            continue
        require(reference.file, f"malformed {kind} reference, no target provided")
        require(file.name, f"malformed file {kind} reference, invalid target file name provided")
        require(
            _OWNER.fullmatch(file.uid) and _OWNER.fullmatch(file.gid),
            f"malformed file {kind} reference, UID and GID must be numbers",
        )
        other = targets.get((kind, file.name))
        require(
            not other, f"{kind} references '{other}' and '{reference.name}' have a conflicting target: '{file.name}'"
        )
        targets[kind, file.name] = reference.name
