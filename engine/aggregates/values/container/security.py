"""Security options of the API: `name=value`, or the older form `name:value`."""

from contextlib import suppress

from engine.aggregates.values.container.config import HostConfig
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat.duration import parse_duration_with_days
from engine.lib.gocompat.strconv import TRUE

APPARMOR_DEFAULT = "docker-default"
APPARMOR_UNCONFINED = "unconfined"
OWN_RANGE = "userns=auto"
MASKED_PATHS = (
    "/proc/acpi",
    "/proc/asound",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/sys/devices/virtual/powercap",
    "/sys/firmware",
)
READONLY_PATHS = ("/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger")
"""MASKED_PATHS are hidden from a container and READONLY_PATHS are read-only in it, by default."""


def security_option(host: HostConfig, name: str) -> str:
    """Return the first value of a security option, or ""."""
    return next(iter(security_options(host, name)), "")


def has_own_range(host: HostConfig) -> bool:
    """Whether the container has `userns=auto`, which gives it a user namespace with host ids of its own."""
    return security_option(host, "userns") == "auto"


def is_privileged_inside(host: HostConfig) -> bool:
    """Whether the container combines `--privileged` with `userns=auto`.

    It then has all rights in its own namespaces, but none on the host. See docs/guides/sandboxes.md.
    """
    return host.privileged and has_own_range(host)


def is_privileged_on_host(host: HostConfig) -> bool:
    """Whether the container is privileged as in Docker, with all devices and no seccomp profile."""
    return host.privileged and not has_own_range(host)


def time_limit_ns(host: HostConfig) -> int:
    """Return how long the container may run after each start, from `--security-opt timeout=1h`; 0 without a limit.

    If the option is given several times, the shortest limit applies.
    """
    return min(map(parse_time_limit, security_options(host, "timeout")), default=0)


def parse_time_limit(text: str) -> int:
    """Convert a value of the option `timeout` to nanoseconds. Raises Rejected(INVALID)."""
    with suppress(ValueError):
        if 0 < (limit_ns := parse_duration_with_days(text)) < 1 << 63:
            return limit_ns
    message = f'invalid --security-opt timeout: "{text}" is not a positive duration, such as 90s, 1h30m or 2d'
    raise Rejected(Reason.INVALID, message)


def security_options(host: HostConfig, name: str) -> list[str]:
    """Return all values of a security option, which are written as `name=value` or `name:value`."""
    return [
        option[len(name) + 1 :] for option in host.security_opt or () if option.startswith((f"{name}=", f"{name}:"))
    ]


def has_writable_cgroups(host: HostConfig) -> bool:
    """Whether the container may create cgroups.

    The security option `writable-cgroups` decides. Without that option, only a privileged container may.
    """
    option = security_option(host, "writable-cgroups")
    if "writable-cgroups" in (host.security_opt or ()):
        return True
    return option in TRUE if option else host.privileged


def apparmor_profile(host: HostConfig) -> str:
    """Return the AppArmor profile of a container and its execs, including privileged execs.

    Without an option, a privileged container has none, and the others have Docker's own. Source: moby
    daemon/oci_linux.go, exec_linux.go.
    """
    option = security_option(host, "apparmor")
    return option or (APPARMOR_UNCONFINED if host.privileged else APPARMOR_DEFAULT)


def masked_paths(host: HostConfig, machine_paths: tuple[str, ...] = ()) -> tuple[str, ...]:
    """Return the paths that are hidden from the container, such as `/proc/kcore`.

    A list in `HostConfig.MaskedPaths` replaces the defaults. `machine_paths` are additional defaults that depend on the
    host. The defaults do not apply with `--privileged` or `systempaths=unconfined`.
    """
    if host.masked_paths is not None:
        return host.masked_paths
    return () if _has_unconfined_paths(host) else MASKED_PATHS + machine_paths


def readonly_paths(host: HostConfig) -> tuple[str, ...]:
    """Return the paths that are read-only in the container."""
    if host.readonly_paths is not None:
        return host.readonly_paths
    return () if _has_unconfined_paths(host) else READONLY_PATHS


def _has_unconfined_paths(host: HostConfig) -> bool:
    return host.privileged or security_option(host, "systempaths") == "unconfined"
