"""Reads facts about the host: files of /etc and /proc, and the path of the init binary."""

import logging
import os
import socket
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from engine.aggregates.container.rules import RuleFacts
from engine.aggregates.values.container.id_map import KERNEL_MIN, IdMap
from engine.aggregates.values.image.platform import Platform
from engine.config.daemon import BUILT_IN_RUNTIMES, ConfigError, DaemonConfig
from engine.drivers.interfaces.host import HostFacts
from engine.formats.oci import seccomp
from engine.formats.oci.spec import HostTraits
from engine.lib.errors import Rejected
from engine.planning.host_profile import HostProfile
from engine.planning.transactions import EphemeralRange

logger = logging.getLogger("ishmael.daemon")
LINK_VARIABLES = "DOCKER_KEEP_DEPRECATED_LEGACY_LINKS_ENV_VARS"
"""dockerd's environment variable. Here the variables of links are on by default, and any value but 1 turns them off."""
SECCOMP_PROFILE = Path(__file__).parents[1] / "drivers/linux/seccomp/data/seccomp-default.json"
INIT_NAMES = ("docker-init", "tini-static", "tini")


def read_host_profile(config: DaemonConfig, facts: HostFacts, id_map: IdMap | None) -> HostProfile:
    """Read what the engine needs to know about its host, such as its CPUs, cgroup version and seccomp profile.

    The caller, bootstrap.py, then adds to `HostProfile.rules` the volume and log drivers, whether volumes can have
    quotas, and the SELinux labels.

    Raises:
        ConfigError: The seccomp profile cannot be loaded.
    """
    traits = _traits(config, facts, id_map)
    return HostProfile(
        traits=traits,
        rules=RuleFacts(
            cpus=frozenset(os.sched_getaffinity(0)),
            mems=facts.mems,
            limits=facts.limits,
            missing_capabilities=facts.missing_capabilities,
            ip_forwarding=facts.ip_forwarding or config.ip_forward,
            runtimes=frozenset({*BUILT_IN_RUNTIMES, *config.runtimes}),
            cgroup_v2=facts.cgroup_version == "2",
            cgroup_driver=config.cgroup_driver,
            remapped=id_map is not None,
            rootless=config.rootless,
            id_mapping_obstacle=_id_mapping_obstacle(traits),
            egress_obstacle=_egress_obstacle(config),
        ),
        platform=Platform(os="linux", architecture=facts.machine).normalized,
        ephemeral=_ephemeral_range(),
        link_variables=os.environ.get(LINK_VARIABLES, "1") == "1",
        read_file=_read_file,
    )


def _traits(config: DaemonConfig, facts: HostFacts, id_map: IdMap | None) -> HostTraits:
    major, minor = facts.kernel_version.split(".")[:2]
    oom_score = int(Path("/proc/self/oom_score_adj").read_text())
    return HostTraits(
        machine=facts.machine,
        kernel=(int(major), int(minor)),
        cgroup_v2=facts.cgroup_version == "2",
        profile=_seccomp_profile(config.seccomp_profile),
        apparmor="apparmor" in facts.security,
        id_map=id_map,
        no_new_privileges=config.no_new_privileges,
        init=config.init,
        oom_protected=oom_score < 0,
        oom_score_min=oom_score if facts.in_user_namespace else -1000,
        in_user_namespace=facts.in_user_namespace,
        groups=facts.groups,
        rootless=config.rootless,
        init_path=config.init_path or _init_path(),
        cgroup_driver=config.cgroup_driver,
        cgroup_parent=config.cgroup_parent,
        ulimits=config.default_ulimits,
        masked_paths=facts.thermal_counters,
    )


def _id_mapping_obstacle(traits: HostTraits) -> str:
    if traits.rootless:
        return "a rootless engine may not create id-mapped mounts"
    if traits.in_user_namespace:
        return "an engine in a user namespace, such as an unprivileged LXC guest, may not create id-mapped mounts"
    return "it needs Linux {}.{} or later".format(*KERNEL_MIN) if traits.kernel < KERNEL_MIN else ""


def _seccomp_profile(name: str) -> Mapping[str, Any] | None:
    """Load `--seccomp-profile`: builtin, unconfined or a path. Raises ConfigError with dockerd's message."""
    if name == "unconfined":
        return None
    path = SECCOMP_PROFILE if name in ("", "builtin") else Path(name)
    try:
        profile = seccomp.load(path.read_bytes())
    except OSError as error:
        reason = (error.strerror or str(error)).lower()
        raise ConfigError(f"opening seccomp profile ({name}) failed: open {name}: {reason}") from error
    except Rejected as error:
        raise ConfigError(f"invalid seccomp profile ({name}): {error.message}") from error
    if profile is None:
        logger.warning("%s: %s", name, seccomp.NO_FILTER)
    return profile


def _read_file(path: str) -> str:
    """Return a file's text, or "". It does not block if a container has mounted the file and taken a lease on it."""
    try:
        with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb", buffering=0) as file:
            return file.readall().decode(errors="replace")
    except OSError:
        return ""


def _egress_obstacle(config: DaemonConfig) -> str:
    if config.rootless:
        return "a rootless engine does not manage the host's firewall"
    return "" if config.iptables else "with --iptables=false the engine does not manage the host's firewall"


def _ephemeral_range() -> EphemeralRange:
    try:
        first, last = Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()
    except OSError, ValueError:
        return EphemeralRange(has_ipv6=_can_listen_on_ipv6())
    return EphemeralRange(first=int(first), last=int(last), has_ipv6=_can_listen_on_ipv6())


def _can_listen_on_ipv6() -> bool:
    """`::` can be bound even if IPv6 is disabled, so loopback is tried. Source: moby netutils.IsV6Listenable."""
    try:
        with socket.create_server(("::1", 0), family=socket.AF_INET6):
            return True
    except OSError:
        return False


def _init_path() -> str:
    for folder in ("/usr/bin", "/usr/sbin", "/usr/local/bin", "/usr/libexec/docker"):
        for name in INIT_NAMES:
            if os.access(f"{folder}/{name}", os.X_OK):
                return f"{folder}/{name}"
    return ""
