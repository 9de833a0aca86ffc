"""Which container configurations are legal, with moby's error messages.

Pure: the caller passes in facts about the host. An option that this engine does not support is refused here, never
ignored silently. Rules for limits are in resource_rules.py. Source: moby daemon/container.go, daemon/daemon_unix.go
verifyPlatformContainerSettings, runconfig/hostconfig_unix.go.
"""

from collections.abc import Mapping, Sequence

import msgspec

from engine.aggregates.container.log_options import DRIVERS, LogDriver
from engine.aggregates.container.resource_rules import ResourceFacts, admitted
from engine.aggregates.values.container import capabilities, console
from engine.aggregates.values.container.config import ContainerConfig, HealthConfig, HostConfig, RestartPolicy
from engine.aggregates.values.container.dependencies import ON_UNHEALTHY_LABEL
from engine.aggregates.values.container.etc_files import parse_extra_host
from engine.aggregates.values.container.security import parse_time_limit
from engine.aggregates.values.container.selinux import SecurityLabels
from engine.aggregates.values.container.signals import parse_signal
from engine.aggregates.values.container.sysctls import dotted, sysctl_path
from engine.aggregates.values.labels import ON_EXEC_DISCONNECT_LABEL
from engine.aggregates.values.network.subnet import parse_address, parse_mac_address
from engine.aggregates.values.volume import drivers as volume_drivers
from engine.aggregates.values.volume.drivers import VolumeDriver
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat.strconv import FALSE, TRUE

HEALTH_NS_MIN = 1_000_000
MOUNTS_MAX = 2048
"""The most mounts of a container, including its image's volumes. Each volume costs a directory and an event."""
SIZE_BYTES_MIN = 4096
"""The smallest size limit: one block of the usual file systems."""
HOSTNAME_LENGTH_MAX = 64
NETNS_SYSCTL = "net."
IPC_SYSCTLS = frozenset(
    {"kernel.msgmax", "kernel.msgmnb", "kernel.msgmni", "kernel.sem", "kernel.shmall", "kernel.shmmax", "kernel.shmmni"}
    | {"kernel.shm_rmid_forced"}
)


HOST_NETWORK_AND_LINKS = (
    "conflicting options: host type networking can't be used with links. This would result in undefined behavior"
)
ANY_GATEWAY = ("192.0.2.1",)
"""Stands for the host's address, which is only known at the start."""
SHIM_HINT = ": this engine does not run containerd shims; register the OCI runtime with `--add-runtime NAME=PATH`"
_LABEL_CHOICES = {
    ON_UNHEALTHY_LABEL: ("restart",),
    ON_EXEC_DISCONNECT_LABEL: ("kill",),
}
"""The values that these labels can have, besides `none`."""


class RuleFacts(ResourceFacts, frozen=True, kw_only=True):
    """Facts about the host and the engine's configuration that the rules depend on."""

    runtimes: frozenset[str] = frozenset({"native"})
    cgroup_v2: bool = False
    remapped: bool = False
    rootless: bool = False
    missing_capabilities: frozenset[str] = frozenset()
    id_mapping_obstacle: str = ""
    """Why no container can have `userns=auto` or `idmap`; "" if they can."""
    selinux: SecurityLabels | None = None
    """The policy's labels for containers; None if they get none."""
    volume_quotas: bool = False
    """Whether the size of a volume can be limited."""
    cgroup_driver: str = "cgroupfs"
    ip_forwarding: bool = True
    egress_obstacle: str = ""
    """Why no egress list can be enforced; "" if one can."""
    volume_drivers: Mapping[str, VolumeDriver] = msgspec.field(default_factory=lambda: volume_drivers.DOCKERS)
    log_drivers: Mapping[str, LogDriver] = msgspec.field(default_factory=lambda: DRIVERS)


def check(config: ContainerConfig, host: HostConfig, facts: RuleFacts) -> tuple[HostConfig, tuple[str, ...]]:
    """Check a container's configuration.

    Returns:
        The host configuration without what this host does not support, and warnings about that.

    Raises:
        Rejected: For the first rule that is broken.
    """
    _check_config(config)
    mounts = (config.volumes, host.binds, host.mounts, host.tmpfs, host.volumes_from)
    if sum(len(kind or ()) for kind in mounts) > MOUNTS_MAX:
        _invalid(f"a container can have at most {MOUNTS_MAX} mounts")
    check_restart_policy(host.restart_policy)
    if host.auto_remove and host.restart_policy.name not in ("", "no"):
        _invalid("can't create 'AutoRemove' container with restart policy")
    for name in capabilities.normalize(host.cap_add or (), "CapAdd"):
        if name in facts.missing_capabilities:
            cause = "capability not supported by your kernel or not available in the current environment"
            _invalid(f'invalid CapAdd: {cause}: "{name}"')
    capabilities.normalize(host.cap_drop or (), "CapDrop")
    if any(not key for key in host.annotations or {}):
        _invalid("invalid Annotations: the empty string is not permitted as an annotation key")
    host, warnings = admitted(host, facts)
    _check_modes(host)
    check_cgroup_parent(host.cgroup_parent, facts.cgroup_driver)
    for entry in host.extra_hosts or ():
        parse_extra_host(entry, ANY_GATEWAY)
    for server in filter(None, host.dns or ()):
        parse_address(server)
    _check_security(host)
    if facts.remapped and host.userns_mode != "host":
        _check_remapped(host)
    if facts.rootless and host.pid_mode == "host":
        _invalid("a rootless engine refuses --pid host, because the container could reach the engine's own processes")
    _check_sysctls(host)
    _check_supported(host, facts)
    return host, (*warnings, *_network_warnings(host, facts))


def _network_warnings(host: HostConfig, facts: RuleFacts) -> list[str]:
    warnings = []
    if not facts.ip_forwarding and host.network_mode not in ("host", "none"):
        warnings.append("IPv4 forwarding is disabled. Networking will not work.")
    if host.network_mode == "host" and host.port_bindings:
        warnings.append("Published ports are discarded when using host network mode")
    if host.network_mode == "bridge" and host.links:
        warnings.append(
            "Links on the default bridge network are deprecated and will be removed in a future release. "
            "Use a custom network instead."
        )
    return warnings


def check_cgroup_parent(parent: str, driver: str) -> None:
    """Check that the cgroup parent is a slice if the systemd driver is used. Raises Rejected(INVALID)."""
    if parent and driver == "systemd" and (len(parent) <= len(".slice") or not parent.endswith(".slice")):
        _invalid('cgroup-parent for systemd cgroup should be a valid slice named as "xxx.slice"')


def _invalid(message: str) -> None:
    raise Rejected(Reason.INVALID, message)


def _not_implemented(message: str) -> None:
    raise Rejected(Reason.NOT_IMPLEMENTED, message)


def check_environment(env: Sequence[str]) -> None:
    """Check that every environment variable has a name. Raises Rejected(INVALID)."""
    for variable in env:
        if not variable.partition("=")[0]:
            _invalid(f"invalid environment variable: {variable}")


def _check_config(config: ContainerConfig) -> None:
    if len(config.hostname) > HOSTNAME_LENGTH_MAX:
        _invalid(f"invalid hostname: {config.hostname}")
    if config.working_dir and not config.working_dir.startswith("/"):
        _invalid(f"the working directory '{config.working_dir}' is invalid, it needs to be an absolute path")
    if config.stop_signal:
        parse_signal(config.stop_signal)
    check_environment(config.env or ())
    if config.healthcheck is not None:
        _check_health(config.healthcheck)
    for label, choices in _LABEL_CHOICES.items():
        if (value := (config.labels or {}).get(label, "none")) not in (*choices, "none"):
            _invalid(f"invalid value for the label {label}: {value!r}: use {', '.join(choices)} or none")


def _check_health(health: HealthConfig) -> None:
    for name, value in (
        ("Interval", health.interval),
        ("Timeout", health.timeout),
        ("StartPeriod", health.start_period),
        ("StartInterval", health.start_interval),
    ):
        if value and value < HEALTH_NS_MIN:
            _invalid(f"{name} in Healthcheck cannot be less than 1ms")
    if health.retries < 0:
        _invalid("Retries in Healthcheck cannot be negative")
    if health.test and health.test[0] not in ("NONE", "CMD", "CMD-SHELL", ""):
        _invalid(f"Unknown healthcheck type '{health.test[0]}' (expected 'CMD')")


def _check_storage(host: HostConfig) -> None:
    """Source: moby daemon/graphdriver/overlay2/overlay.go."""
    for key in host.storage_opt or {}:
        if key.lower() != "size":
            _invalid(f"Unknown option {key}")
    try:
        limit_bytes = host.limit_bytes
    except ValueError as error:
        _invalid(str(error))
    if 0 < limit_bytes < SIZE_BYTES_MIN:
        _invalid(f"--storage-opt size={limit_bytes} is less than 4 KiB, so no file fits: give a unit, as in 10G")


def check_restart_policy(policy: RestartPolicy) -> None:
    """Raise Rejected(INVALID) for an unknown policy, or for a retry count with a policy that takes none."""
    count = policy.maximum_retry_count
    match policy.name:
        case "always" | "no" | "unless-stopped" if count != 0:
            message = "invalid restart policy: maximum retry count can only be used with 'on-failure'"
            _invalid(message + (" and cannot be negative" if count < 0 else ""))
        case "on-failure" if count < 0:
            _invalid("invalid restart policy: maximum retry count cannot be negative")
        case "" | "always" | "no" | "unless-stopped" | "on-failure":
            return
        case _:
            _invalid(
                f"invalid restart policy: unknown policy '{policy.name}'; "
                "use one of 'no', 'always', 'on-failure', or 'unless-stopped'"
            )


def _check_modes(host: HostConfig) -> None:
    _one_of(host.ipc_mode, {"", "none", "private", "shareable", "host"}, "IPC", container=True)
    _one_of(host.pid_mode, {"", "host"}, "PID", container=True)
    _one_of(host.uts_mode, {"", "host"}, "UTS", container=False)
    if host.cgroupns_mode not in ("", "host", "private"):
        _invalid(f"invalid cgroup namespace mode: {host.cgroupns_mode}")
    if host.isolation not in ("", "default"):
        _invalid(f'invalid isolation "{host.isolation}" on linux')
    if host.shm_size < 0:
        _invalid("SHM size can not be less than 0")
    if host.umask is not None and not 0 <= host.umask <= 0o777:
        _invalid(f"invalid umask {host.umask:04o}: it must be between 0000 and 0777")
    console.check_size(host.console_size or (0, 0))
    if not -1000 <= host.oom_score_adj <= 1000:
        _invalid(f"Invalid value {host.oom_score_adj}, range for oom score adj is [-1000, 1000]")


def check_namespaces(config: ContainerConfig, host: HostConfig) -> None:
    """Refuse options that conflict with a namespace that is shared with the host or another container.

    Source: moby daemon/internal/runconfig, `validateNetMode`.

    Args:
        config: The requested configuration, without the image's: an image that exposes ports may share a network.
        host: The host configuration.

    Raises:
        Rejected: INVALID for a conflict.
    """
    if host.uts_mode == "host" and config.hostname:
        _invalid("conflicting options: hostname and the UTS mode")
    if host.network_mode == "host" and host.links:
        _invalid(HOST_NETWORK_AND_LINKS)
    if host.network_mode.startswith("container:"):
        _check_shared_network(config, host)
    if config.mac_address and (host.network_mode in ("host", "none") or host.network_mode.startswith("container:")):
        _invalid("conflicting options: mac-address and the network mode")
    if config.mac_address:
        parse_mac_address(config.mac_address)


def _one_of(value: str, allowed: set[str], name: str, *, container: bool) -> None:
    if value in allowed or (container and value.startswith("container:") and value != "container:"):
        return
    _invalid(f"invalid {name} mode: {value}")


def _check_shared_network(config: ContainerConfig, host: HostConfig) -> None:
    kind = "the container type network mode"
    for conflicts, message in (
        (host.network_mode == "container:", "invalid container format container:<name|id>"),
        (bool(config.hostname), "conflicting options: hostname and the network mode"),
        (
            bool(host.links),
            "conflicting options: container type network can't be used with links. This would result in undefined "
            "behavior",
        ),
        (bool(host.dns), "conflicting options: dns and the network mode"),
        (bool(host.extra_hosts), "conflicting options: custom host-to-IP mapping and the network mode"),
        (bool(host.port_bindings) or host.publish_all_ports, f"conflicting options: port publishing and {kind}"),
        (bool(config.exposed_ports), f"conflicting options: port exposing and {kind}"),
    ):
        if conflicts:
            _invalid(message)


def _check_security(host: HostConfig) -> None:
    for option in host.security_opt or ():
        name, separator, value = option.partition("=")
        if not separator:
            name, separator, value = option.partition(":")
        match name:
            case "no-new-privileges" | "writable-cgroups" if value in (*TRUE, *FALSE) or option == name:
                continue
            case "seccomp" | "apparmor" if value:
                continue
            case "userns" if value == "auto":
                continue
            case "idmap" if value.startswith("/"):
                continue
            case "egress" if separator:  # egress_rules.py checks it.
                continue
            case "timeout":
                parse_time_limit(value)
            case "systempaths" if value == "unconfined":
                continue
            case "label" if value:
                # container/selinux.py checks them. Without --selinux-enabled they have no effect, as in dockerd.
                continue
            case _:
                _invalid(f'invalid --security-opt {2 if separator else 1}: "{option}"')


def _check_remapped(host: HostConfig) -> None:
    """Source: moby daemon/daemon_unix.go verifyPlatformContainerSettings."""
    if host.privileged:
        _invalid(
            "privileged mode is incompatible with user namespaces.  You must run the container in the host namespace "
            "when running privileged mode"
        )
    if host.network_mode == "host":
        _invalid("cannot share the host's network namespace when user namespaces are enabled")
    if host.pid_mode == "host":
        _invalid("cannot share the host PID namespace when user namespaces are enabled")
    if any(option.startswith("writable-cgroups") for option in host.security_opt or ()):
        _invalid("option WritableCgroups conflicts with user namespaces and rootless mode")
    if any(mount.type == "image" for mount in host.mounts or ()):
        _not_implemented("mounts of type image are not implemented with user namespaces: use --userns=host")


def _check_sysctls(host: HostConfig) -> None:
    """Only sysctls of the container's namespaces are allowed. Source: runc libcontainer/configs/validate."""
    for key in host.sysctls or {}:
        name = dotted(key)
        sysctl_path(name)
        if name.startswith(NETNS_SYSCTL):
            if host.network_mode == "host":
                _invalid(f'sysctl "{name}" not allowed in host network namespace')
        elif name in IPC_SYSCTLS or name.startswith("fs.mqueue."):
            if host.ipc_mode == "host":
                _invalid(f'sysctl "{name}" is not allowed in the hosts ipc namespace')
        elif name == "kernel.hostname" and host.uts_mode != "host":
            _invalid(f'sysctl "{name}" is not allowed as it conflicts with the OCI "hostname" field')
        elif name != "kernel.domainname" or host.uts_mode == "host":
            _invalid(f'sysctl "{name}" is not in a separate kernel namespace')


def _check_supported(host: HostConfig, facts: RuleFacts) -> None:
    """Refuse options that this engine does not implement."""
    if host.runtime and host.runtime not in facts.runtimes:
        hint = SHIM_HINT if host.runtime.startswith("io.containerd.") else ""
        _invalid(f"unknown or invalid runtime name: {host.runtime}{hint}")
    if host.userns_mode not in ("", "host"):
        hint = " (hint: use the security option userns=auto)" if host.userns_mode == "auto" else ""
        _invalid(f"invalid USER mode: {host.userns_mode}{hint}")
    _check_storage(host)
