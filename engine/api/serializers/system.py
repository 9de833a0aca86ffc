"""`/version` and `/info` in Docker's format.

Source: Engine API `SystemVersion`, `SystemInfo`; moby daemon/info.go, info_unix.go; differences between versions as in
daemon/server/router/system/system_routes.go.
"""

import os
import sys
from collections.abc import Mapping
from typing import Any

import msgspec

from engine.api.serializers.nodes import generic_resources
from engine.api.serializers.times import rfc3339_nano
from engine.config.daemon import BUILT_IN_RUNTIMES, DaemonConfig, offered_resources
from engine.drivers.interfaces.host import HostFacts
from engine.lib.gocompat.units import human_size
from engine.lib.printable import without_password
from engine.version import API_VERSION_MAX, DOCKER_VERSION, ENGINE_VERSION, ApiVersion, format_api_version

INDEX_SERVER = "https://index.docker.io/v1/"
ALWAYS_INSECURE = ("::1/128", "127.0.0.0/8")

_LIMIT_KEYS = {
    "MemoryLimit": "memory",
    "SwapLimit": "swap",
    "CpuCfsPeriod": "cfs",
    "CpuCfsQuota": "cfs",
    "CPUShares": "shares",
    "CPUSet": "cpuset",
    "PidsLimit": "pids",
    "OomKillDisable": "oom-kill-disable",
}


class InfoFacts(msgspec.Struct, frozen=True, kw_only=True):
    """The data for `/info`.

    Attributes:
        containers: How many are running, paused and stopped.
        file_system: The file system of the data root, by Docker's name for it.
        tasks: How many the event loop has.
        listeners: How many clients follow `/events`.
        init_path: The binary for `--init`.
        problems: Sentences about what is wrong.
        swarm: `Info.Swarm`.
        kept: How many removed objects can be restored, and their bytes.
    """

    host: HostFacts
    config: DaemonConfig
    engine_id: str
    now_ns: int
    containers: tuple[int, int, int]
    images: int
    file_system: str
    tasks: int
    listeners: int
    network_drivers: tuple[str, ...] = ()
    log_drivers: tuple[str, ...] = ()
    volume_drivers: tuple[str, ...] = ()
    init_path: str = ""
    runtime_features: Mapping[str, str] = {}
    selinux: bool = False
    kept: tuple[int, int] = (0, 0)
    devices: tuple[str, ...] = ()
    problems: tuple[str, ...] = ()
    swarm: Mapping[str, Any]


def version(host: HostFacts, oldest: str, *, experimental: bool = False) -> dict[str, Any]:
    """Return `/version`, given the oldest supported API version."""
    details = {
        "ApiVersion": format_api_version(API_VERSION_MAX),
        "Arch": host.architecture,
        "BuildTime": "",
        "Experimental": str(experimental).lower(),
        "GitCommit": "",
        "GoVersion": "",
        "KernelVersion": host.kernel_version,
        "MinAPIVersion": oldest,
        "Os": "linux",
    }
    return {
        "Platform": {"Name": "Ishmael"},
        "Version": DOCKER_VERSION,
        "ApiVersion": format_api_version(API_VERSION_MAX),
        "MinAPIVersion": oldest,
        "Os": "linux",
        "Arch": host.architecture,
        "KernelVersion": host.kernel_version,
        **({"Experimental": True} if experimental else {}),
        "Components": [
            {"Name": "Engine", "Version": DOCKER_VERSION, "Details": details},
            {"Name": "Ishmael", "Version": ENGINE_VERSION},
            {"Name": "Python", "Version": sys.version.split()[0]},
        ],
        # Clients display these values. This engine has no Go version.
        "GoVersion": f"none (Python {sys.version.split()[0]})",
    }


def info(facts: InfoFacts, api_version: ApiVersion) -> dict[str, Any]:
    host = facts.host
    config = facts.config
    running, paused, stopped = facts.containers
    return {
        "ID": facts.engine_id,
        "Containers": running + paused + stopped,
        "ContainersRunning": running,
        "ContainersPaused": paused,
        "ContainersStopped": stopped,
        "Images": facts.images,
        "Driver": config.storage_driver,
        "DriverStatus": driver_status(facts),
        "Plugins": {
            "Volume": list(facts.volume_drivers),
            "Network": list(facts.network_drivers),
            "Authorization": list(config.authorization_plugins) or None,
            "Log": list(facts.log_drivers),
        },
        **{key: limit in host.limits for key, limit in _LIMIT_KEYS.items()},
        "IPv4Forwarding": host.ip_forwarding,
        "Debug": config.debug,
        "NFd": host.open_files,
        "NGoroutines": facts.tasks,  # the tasks of the event loop instead
        "SystemTime": rfc3339_nano(facts.now_ns),
        "LoggingDriver": config.log_driver,
        "CgroupDriver": config.cgroup_driver,
        "CgroupVersion": host.cgroup_version,
        "NEventsListener": facts.listeners,
        "KernelVersion": host.kernel_version,
        "OperatingSystem": host.operating_system,
        "OSVersion": host.os_version,
        "OSType": "linux",
        "Architecture": host.machine,
        "IndexServerAddress": INDEX_SERVER,
        "RegistryConfig": registry_config(config, api_version),
        "NCPU": host.cpus,
        "MemTotal": host.memory_bytes,
        "GenericResources": generic_resources(offered_resources(config.node_generic_resources)) or None,
        "DockerRootDir": config.data_root,
        **proxies(os.environ),
        "Name": host.name,
        "Labels": list(config.labels),
        "ExperimentalBuild": config.experimental,
        "ServerVersion": DOCKER_VERSION,
        "Runtimes": runtimes(config, facts.runtime_features),
        "DefaultRuntime": config.shown_default_runtime,
        "Swarm": facts.swarm,
        "LiveRestoreEnabled": config.live_restore,
        "Isolation": "",
        "InitBinary": facts.init_path,
        "ContainerdCommit": commit(api_version),
        "RuncCommit": commit(api_version),
        "InitCommit": commit(api_version),
        "SecurityOptions": security_options(facts),
        "DefaultAddressPools": [{"Base": pool.base, "Size": pool.size} for pool in config.default_address_pools],
        "CDISpecDirs": list(config.cdi_spec_dirs),
        "Warnings": warnings(facts),
        **_versioned_keys(facts, api_version),
    }


def _versioned_keys(facts: InfoFacts, api_version: ApiVersion) -> dict[str, Any]:
    """Return keys that exist only in some versions."""
    keys: dict[str, Any] = {}
    if api_version >= (1, 49):
        keys["FirewallBackend"] = {"Driver": "nftables"}
    if api_version >= (1, 50) and facts.devices:
        keys["DiscoveredDevices"] = [{"Source": "cdi", "ID": name} for name in facts.devices]
    if api_version >= (1, 53) and facts.config.nri_opts.enable:
        options = msgspec.to_builtins(facts.config.nri_opts)
        keys["NRI"] = {"Info": [(key, value) for key, value in options.items() if value and key != "enable"]}
    if api_version < (1, 50):
        keys |= {"BridgeNfIptables": False, "BridgeNfIp6tables": False}
    return keys


def registry_config(config: DaemonConfig, api_version: ApiVersion) -> dict[str, Any]:
    """Insecure registries are listed separately as networks and names, as the CLI displays them."""
    networks = [entry for entry in config.insecure_registries if "/" in entry]
    names = [entry for entry in config.insecure_registries if "/" not in entry]
    # With a slash at the end, as in moby's ValidateMirror
    mirrors = [f"{mirror.rstrip('/')}/" for mirror in config.registry_mirrors]
    hub = {"Name": "docker.io", "Mirrors": mirrors, "Secure": True, "Official": True}
    index = {name: {"Name": name, "Mirrors": [], "Secure": False, "Official": False} for name in names}
    document: dict[str, Any] = {
        "IndexConfigs": {"docker.io": hub, **index},
        "InsecureRegistryCIDRs": [*ALWAYS_INSECURE, *networks],
        "Mirrors": mirrors,
    }
    if api_version < (1, 48):
        document |= {"AllowNondistributableArtifactsCIDRs": [], "AllowNondistributableArtifactsHostnames": []}
    return document


def runtimes(config: DaemonConfig, features: Mapping[str, str]) -> dict[str, Any]:
    by_name: dict[str, dict[str, Any]] = {name: {"path": "native"} for name in BUILT_IN_RUNTIMES}
    for name, runtime in config.runtimes.items():
        by_name[name] = {"path": runtime.path}
        if runtime.runtime_args:
            by_name[name]["runtimeArgs"] = list(runtime.runtime_args)
    for name, document in features.items():
        if document:
            by_name[name]["status"] = {"org.opencontainers.runtime-spec.features": document}
    return by_name


def driver_status(facts: InfoFacts) -> list[tuple[str, str]] | None:
    """Return the lines that `docker info` prints below the storage driver.

    Clients conclude from `driver-type` that a load takes indexes and attestations.
    """
    kind = [] if facts.config.classic_store else [("driver-type", "io.containerd.snapshotter.v1")]
    count, size = facts.kept
    objects = f"{count} {'object' if count == 1 else 'objects'}, {human_size(size)}"
    kept = [("Kept for undo", f"{objects} (to free it, run `docker undo --forget --all`)")] if count else []
    if facts.config.storage_driver != "overlay2":
        return [*kind, *kept] or None
    userxattr = str(facts.host.in_user_namespace).lower()
    return [
        *kind,
        ("Backing Filesystem", facts.file_system),
        ("Supports d_type", "true"),
        ("userxattr", userxattr),
        *kept,
    ]


def security_options(facts: InfoFacts) -> list[str]:
    """Return `name=seccomp,profile=builtin`, `name=cgroupns`, ..."""
    options = []
    if "apparmor" in facts.host.security:
        options.append("name=apparmor")
    if "seccomp" in facts.host.security:
        options.append(f"name=seccomp,profile={facts.config.seccomp_profile}")
    if facts.selinux:
        options.append("name=selinux")
    if facts.config.userns_remap or facts.config.default_userns_mode == "auto":
        options.append("name=userns")
    if facts.config.rootless:
        options.append("name=rootless")
    if "cgroupns" in facts.host.security:
        options.append("name=cgroupns")
    if facts.config.no_new_privileges:
        options.append("name=no-new-privileges")
    return options


CGROUP_V1_WARNING = (
    "WARNING: Support for cgroup v1 is deprecated and planned to be removed by no later than May 2029 "
    "(https://github.com/moby/moby/issues/51111)"
)


def warnings(facts: InfoFacts) -> list[str]:
    """Return what the CLI prints below `docker info`: the engine's conditions, then moby's warnings."""
    unified = facts.host.cgroup_version == "2"
    missing = [("memory", "No memory limit support"), ("swap", "No swap limit support")]
    if not unified:
        missing.append(("oom-kill-disable", "No oom kill disable support"))
    missing += [
        ("cfs", "No cpu cfs quota support"),
        ("cfs", "No cpu cfs period support"),
        ("shares", "No cpu shares support"),
        ("cpuset", "No cpuset support"),
        ("pids", "No pids limit support"),
    ]
    if unified:
        missing.append(("blkio-weight", "No io.weight support"))
        missing.append(("blkio-weight-device", "No io.weight (per device) support"))
    for limit, key, file in (
        ("blkio-read-bps", "rbps", "read_bps_device"),
        ("blkio-write-bps", "wbps", "write_bps_device"),
        ("blkio-read-iops", "riops", "read_iops_device"),
        ("blkio-write-iops", "wiops", "write_iops_device"),
    ):
        missing.append((limit, f"No io.max ({key}) support" if unified else f"No blkio throttle.{file} support"))
    lines = [f"WARNING: {message}" for message in facts.problems]
    if facts.config.cgroup_driver == "none" and facts.config.rootless:
        lines.append("WARNING: Running in rootless-mode without cgroups. They need cgroup v2 and systemd's user bus.")
    elif facts.config.cgroup_driver == "none":
        lines.append("WARNING: Running without cgroups. The host must delegate one to the engine's user namespace.")
    else:
        lines += [f"WARNING: {message}" for limit, message in missing if limit not in facts.host.limits]
    if not unified:
        lines.append(CGROUP_V1_WARNING)
    if not facts.host.ip_forwarding:
        lines.append("WARNING: IPv4 forwarding is disabled")
    for host in facts.config.hosts:
        if host.startswith("tcp://") and not facts.config.tlsverify:
            scheme, lack = ("https", "TLS client verification") if facts.config.tls else ("http", "encryption")
            lines.append(
                f"WARNING: API is accessible on {scheme}://{host.removeprefix('tcp://')} without {lack}.\n"
                "         Access to the remote API is equivalent to root access on the host. Refer\n"
                "         to the 'Docker daemon attack surface' section in the documentation for\n"
                "         more information: https://docs.docker.com/go/attack-surface/"
            )
    return lines


def commit(api_version: ApiVersion) -> dict[str, str]:
    """Return Docker's format for the commit of a program that this engine does not use."""
    return {"ID": "", "Expected": ""} if api_version < (1, 49) else {"ID": ""}


def proxies(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the proxies for pulls, from the environment (engine/config/proxies.py)."""
    return {
        "HttpProxy": without_password(environment.get("HTTP_PROXY", "")),
        "HttpsProxy": without_password(environment.get("HTTPS_PROXY", "")),
        "NoProxy": environment.get("NO_PROXY", ""),
    }
