"""Builds a container's OCI runtime spec. The native runtime and runc use the same spec.

Owns Docker's defaults: mounts, masked paths, capabilities, devices, namespaces.
Does not access the host: the caller passes in users, devices and namespaces of other containers.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from engine.aggregates.values.container import capabilities as caps
from engine.aggregates.values.container.config import ContainerConfig, HostConfig, Ulimit
from engine.aggregates.values.container.id_map import IdMap
from engine.aggregates.values.container.mounts import MountPoint
from engine.aggregates.values.container.security import (
    apparmor_profile,
    has_own_range,
    has_writable_cgroups,
    is_privileged_inside,
    is_privileged_on_host,
    masked_paths,
    readonly_paths,
    security_option,
)
from engine.aggregates.values.container.selinux import SecurityLabels
from engine.aggregates.values.container.sysctls import NETWORK_SYSCTL, dotted
from engine.formats.oci import cdi, id_mappings, resources, seccomp, user_namespace
from engine.formats.oci.resources import DeviceNode
from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat.strconv import FALSE

OCI_VERSION = "1.0.2"
DEFAULT_PATH = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
DEFAULT_CGROUP_PARENT = "/docker"
INIT_PATH = "/sbin/docker-init"
TERMINALS_MAX = 256
"""For a container with `userns=auto`. By default, the kernel has 3,072 pseudo-terminals for all containers together."""
TTY_GROUP = 5
_HARDENED = ("nosuid", "noexec", "nodev")


class Identity(msgspec.Struct, frozen=True, kw_only=True):
    """The user of a process, looked up in the container's own files."""

    uid: int = 0
    gid: int = 0
    additional_gids: tuple[int, ...] = ()
    home: str = "/"


class Shared(msgspec.Struct, frozen=True, kw_only=True):
    """The namespaces that a container shares.

    `user`, `pid`, `ipc` and `network` are paths under /proc of other containers' namespaces, or "". `shm` is the
    /dev/shm of the IPC namespace's owner. With `host_network`, `host_pids` or `host_ipc` the container stays in the
    host's namespace.
    """

    user: str = ""
    pid: str = ""
    ipc: str = ""
    network: str = ""
    shm: str = ""
    host_network: bool = False
    host_pids: bool = False
    host_ipc: bool = False


RECURSIVE_READ_ONLY = (5, 12)
"""The first kernel with mount_setattr(2). From this version on, a read-only mount includes the mounts below it (moby
25)."""


class HostTraits(msgspec.Struct, frozen=True, kw_only=True):
    """Facts about the host that affect every spec.

    Attributes:
        kernel: The kernel's version, as (major, minor).
        profile: The default seccomp profile; None for unconfined.
        apparmor: The host has AppArmor.
        id_map: The user namespace of all containers without `--userns=host`; None if user namespaces are off.
        init_path: The init binary for `--init`.
    """

    machine: str
    kernel: tuple[int, int]
    cgroup_v2: bool
    profile: Mapping[str, object] | None
    apparmor: bool = False
    id_map: IdMap | None = None
    no_new_privileges: bool = False
    init: bool = False
    init_path: str = ""
    cgroup_driver: str = "cgroupfs"
    cgroup_parent: str = ""
    ulimits: tuple[Ulimit, ...] = ()
    oom_protected: bool = False
    """The engine has a negative OOM score, which containers must not inherit."""
    oom_score_min: int = -1000
    """Only the host's root may lower a score."""
    rootless: bool = False
    in_user_namespace: bool = False
    """The engine is not the kernel's root: it is rootless, or root of a guest such as LXC's."""
    groups: int = 1 << 32
    """The number of groups in the engine's user namespace."""
    masked_paths: tuple[str, ...] = ()
    """Paths of this machine that are masked by default, besides those that every machine has."""


class SpecInput(msgspec.Struct, frozen=True, kw_only=True):
    """All that a spec is built from.

    Attributes:
        env: The variables, decrypted.
        files: The host paths of generated files, by their path in the container.
        edits: What its device requests add, except the nodes, which are among `devices`.
        is_egress_restricted: An egress list applies to its network namespace.
    """

    container_id: str
    config: ContainerConfig
    env: tuple[str, ...]
    host: HostConfig
    identity: Identity
    mounts: tuple[MountPoint, ...]
    files: Mapping[str, str]
    shared: Shared
    devices: tuple[DeviceNode, ...]
    traits: HostTraits
    device_numbers: resources.DeviceNumbers = {}
    edits: cdi.Edits = cdi.Edits()
    selinux: SecurityLabels | None = None
    is_egress_restricted: bool = False


def build_spec(inputs: SpecInput) -> dict[str, Any]:
    """Build the whole spec.

    Raises:
        Rejected: INVALID for errors that are found only here, such as an invalid device rule or seccomp profile.
    """
    host = inputs.host
    capability_names = capability_set(host)
    spec: dict[str, object] = {
        "ociVersion": OCI_VERSION,
        "hostname": inputs.config.hostname if host.uts_mode != "host" else "",
        "root": {"path": "rootfs", "readonly": host.readonly_rootfs},
        "process": process(inputs, capability_names),
        "mounts": mounts(inputs),
        "linux": linux(inputs, capability_names),
    }
    if host.annotations:
        spec["annotations"] = dict(host.annotations)
    cdi.apply(spec, inputs.edits)
    traits = inputs.traits
    if traits.in_user_namespace:
        nodes = device_nodes(inputs.devices)
        user_namespace.adapt(spec, nodes, cgroups=traits.cgroup_driver != "none", cgroup_v2=traits.cgroup_v2)
    return spec


def capability_set(host: HostConfig, *, privileged: bool | None = None) -> tuple[str, ...]:
    """Return the capabilities of a container, in the kernel's order.

    Source: moby daemon/pkg/oci/caps TweakCapabilities.
    """
    if host.privileged if privileged is None else privileged:
        return caps.ALL
    add = caps.normalize(host.cap_add or (), "CapAdd")
    drop = caps.normalize(host.cap_drop or (), "CapDrop")
    if "ALL" in add:
        chosen = set(caps.ALL) - set(drop)
    elif "ALL" in drop:
        chosen = set(add)
    else:
        chosen = (set(caps.DEFAULT) - set(drop)) | set(add)
    return tuple(name for name in caps.ALL if name in chosen)


def process(inputs: SpecInput, capability_names: Sequence[str]) -> dict[str, object]:
    host = inputs.host
    config = inputs.config
    args = [*(config.entrypoint or ()), *(config.cmd or ())]
    if uses_init(inputs):
        args = [INIT_PATH, "--", *args]
    document: dict[str, object] = {
        "args": args,
        "cwd": config.working_dir or "/",
        "env": environment(inputs.env, config.hostname, inputs.identity.home, tty=config.tty),
        "user": user(inputs.identity, host.umask),
        "terminal": config.tty,
        "noNewPrivileges": no_new_privileges(host, inputs.traits),
        "capabilities": capability_sets(capability_names),
        "rlimits": rlimits(host.ulimits or (), inputs.traits.ulimits),
    }
    if host.oom_score_adj or inputs.traits.oom_protected:
        document["oomScoreAdj"] = max(host.oom_score_adj, inputs.traits.oom_score_min)
    if inputs.traits.apparmor:
        document["apparmorProfile"] = apparmor_profile(host)
    if inputs.selinux and inputs.selinux.process:
        document["selinuxLabel"] = inputs.selinux.process
    return document


def uses_init(inputs: SpecInput) -> bool:
    requested = inputs.host.init if inputs.host.init is not None else inputs.traits.init
    shares_pids = inputs.host.pid_mode != ""
    return requested and not shares_pids


def environment(env: Sequence[str], hostname: str, home: str, *, tty: bool) -> list[str]:
    """Return Docker's own variables, then the user's, which override them. HOME is last unless the user sets it."""
    defaults = [DEFAULT_PATH, f"HOSTNAME={hostname}", *(["TERM=xterm"] if tty else [])]
    merged = {variable.partition("=")[0]: variable for variable in defaults}
    for variable in env:
        name, separator, _ = variable.partition("=")
        if separator:
            merged[name] = variable
        else:
            merged.pop(name, None)  # `-e NAME` without a value removes the variable.
    if merged.get("HOME", "HOME=") == "HOME=":  # runc replaces an empty one too.
        merged["HOME"] = f"HOME={home}"
    return list(merged.values())


def user(identity: Identity, umask: int | None) -> dict[str, object]:
    document: dict[str, object] = {"uid": identity.uid, "gid": identity.gid}
    if identity.additional_gids:
        document["additionalGids"] = list(identity.additional_gids)
    if umask is not None:
        document["umask"] = umask
    return document


def capability_sets(names: Sequence[str]) -> dict[str, list[str]]:
    """Return the sets. Inheritable and ambient are empty, so a program of another user starts without capabilities."""
    listed = list(names)
    return {"bounding": listed, "effective": listed, "permitted": listed}


def rlimits(ulimits: Sequence[Ulimit], defaults: Sequence[Ulimit]) -> list[dict[str, object]]:
    """Return the container's limits, and the daemon's for names that the container does not set.

    The numbers of a spec are unsigned, so Docker's -1 for "unlimited" becomes the largest one.
    """
    merged = {limit.name: limit for limit in (*defaults, *ulimits)}
    return [
        {"type": f"RLIMIT_{limit.name.upper()}", "soft": limit.soft % 2**64, "hard": limit.hard % 2**64}
        for limit in merged.values()
    ]


def no_new_privileges(host: HostConfig, traits: HostTraits) -> bool:
    for option in host.security_opt or ():
        name, _, value = option.replace(":", "=", 1).partition("=")
        if name == "no-new-privileges":
            return value not in FALSE
    return traits.no_new_privileges and not host.privileged


def mounts(inputs: SpecInput) -> list[dict[str, object]]:
    """Return the mounts of Docker and of CDI devices, then generated files and the user's mounts, by their depth.

    A later mount replaces one of Docker or of a device at the same destination.
    """
    destinations = {point.destination for point in inputs.mounts} | set(inputs.host.tmpfs or {})
    by_destination = {mount["destination"]: mount for mount in (*_defaults(inputs), *_device_mounts(inputs))}
    defaults = [mount for destination, mount in by_destination.items() if destination not in destinations]
    if "/dev" in destinations:  # A user's /dev replaces all default mounts below /dev.
        defaults = [mount for mount in defaults if not mount["destination"].startswith("/dev/")]
    additional = [_mount(point, inputs.traits) for point in inputs.mounts]
    files = [_bind(path, source) for path, source in inputs.files.items() if path not in destinations]
    additional += _as_part_of_root(files, inputs.host)
    if uses_init(inputs):
        source = inputs.traits.init_path
        additional.append({"destination": INIT_PATH, "type": "bind", "source": source, "options": ["bind", "ro"]})
    # A volume at /etc contains the generated /etc/hosts, as in moby's order.
    return defaults + sorted(additional, key=_depth)


def _depth(mount: Mapping[str, Any]) -> int:
    destination: str = mount["destination"]
    return destination.count("/")


def _as_part_of_root(entries: list[dict[str, Any]], host: HostConfig) -> list[dict[str, Any]]:
    """Make mounts read-only if the root file system is."""
    return [{**entry, "options": [*entry["options"], "ro"]} for entry in entries] if host.readonly_rootfs else entries


def _device_mounts(inputs: SpecInput) -> list[dict[str, Any]]:
    return _as_part_of_root(sorted(map(cdi.mount_entry, inputs.edits.mounts), key=_depth), inputs.host)


def _defaults(inputs: SpecInput) -> list[dict[str, Any]]:
    read_only = [] if inputs.host.privileged else ["ro"]
    hardened = list(_HARDENED)
    terminals = [f"gid={TTY_GROUP}"] if inputs.traits.groups > TTY_GROUP else []
    if has_own_range(inputs.host):
        terminals.append(f"max={TERMINALS_MAX}")
    defaults: list[dict[str, object]] = [
        {"destination": "/proc", "type": "proc", "source": "proc", "options": hardened},
        {
            "destination": "/dev",
            "type": "tmpfs",
            "source": "tmpfs",
            "options": ["nosuid", "strictatime", "mode=755", "size=65536k"],
        },
        {
            "destination": "/dev/pts",
            "type": "devpts",
            "source": "devpts",
            "options": ["nosuid", "noexec", "newinstance", "ptmxmode=0666", "mode=0620", *terminals],
        },
        {"destination": "/sys", "type": "sysfs", "source": "sysfs", "options": [*hardened, *read_only]},
        _cgroup_mount(inputs.host, inputs.traits),
        {"destination": "/dev/mqueue", "type": "mqueue", "source": "mqueue", "options": hardened},
    ]
    if inputs.host.ipc_mode == "host":
        return [*defaults, _bind("/dev/shm", "/dev/shm")]  # noqa: S108 - the container's, not a temporary file
    if inputs.shared.shm:
        return [*defaults, _bind("/dev/shm", inputs.shared.shm)]  # noqa: S108 - as above
    if inputs.host.ipc_mode != "none":
        options = [*hardened, "mode=1777", f"size={inputs.host.shm_size}"]
        defaults.append({"destination": "/dev/shm", "type": "tmpfs", "source": "shm", "options": options})  # noqa: S108 - as above
    return defaults


def _cgroup_mount(host: HostConfig, traits: HostTraits) -> dict[str, object]:
    """Return the mount of /sys/fs/cgroup.

    A new mount of cgroup v2 in the machine's cgroup namespace would replace the options of all its mounts, and so turn
    `nsdelegate` off for every container. A bind shows the same files. No user namespace can change those options.
    """
    path = "/sys/fs/cgroup"
    options = [*([] if has_writable_cgroups(host) else ["ro"]), *_HARDENED]
    if traits.cgroup_v2 and host.cgroupns_mode != "private" and not traits.in_user_namespace:
        return {"destination": path, "type": "bind", "source": path, "options": ["bind", "rprivate", *options]}
    return {"destination": path, "type": "cgroup", "source": "cgroup", "options": options}


def _bind(destination: str, source: str) -> dict[str, Any]:
    return {"destination": destination, "type": "bind", "source": source, "options": ["rbind", "rprivate"]}


def _mount(point: MountPoint, traits: HostTraits) -> dict[str, Any]:
    if point.type == "tmpfs":
        options = ["nosuid", "nodev", "noexec", *([] if point.rw else ["ro"]), *point.options]
        return {"destination": point.destination, "type": "tmpfs", "source": "tmpfs", "options": options}
    options = ["bind" if point.non_recursive else "rbind", point.propagation or "rprivate"]
    if not point.rw:
        options.append("ro")
        if traits.kernel >= RECURSIVE_READ_ONLY and not point.read_only_non_recursive:
            options.append("rro")
    return {
        "destination": point.destination,
        "type": "bind",
        "source": point.source,
        "options": options,
        # Extensions for the native runtime: it resolves paths safely and mounts the layers of images.
        **({} if point.follow_links else {"follow_links": False}),
        **({"subpath": point.subpath} if point.subpath else {}),
        **({"lowers": list(point.lowers)} if point.lowers else {}),
    }


def rootfs_propagation(mounts: Sequence[MountPoint]) -> str:
    """Return the propagation that the container's root needs for its mounts: `shared`, `rslave` or ""."""
    propagations = {point.propagation for point in mounts if point.type == "bind"}
    if propagations & {"shared", "rshared"}:
        return "shared"
    return "rslave" if propagations & {"slave", "rslave"} else ""


def sysctls(inputs: SpecInput) -> dict[str, str]:
    """Return the sysctls. The domain name is one, as in moby: older runtimes ignore the spec's newer field for it.

    A new network namespace has got its sysctls before its interfaces. Writing one below `conf.all` again would
    overwrite the settings of these interfaces.

    Raises:
        Rejected: The domain name would be set for the host.
    """
    domain = {"kernel.domainname": inputs.config.domainname} if inputs.config.domainname else {}
    if domain and inputs.host.uts_mode == "host":
        raise Rejected(Reason.SYSTEM, 'sysctl "kernel.domainname" is not in a separate kernel namespace')
    values = domain | {dotted(name): value for name, value in (inputs.host.sysctls or {}).items()}
    if inputs.shared.network or inputs.shared.host_network:
        return values
    return {name: value for name, value in values.items() if not name.startswith(NETWORK_SYSCTL)}


def linux(inputs: SpecInput, capability_names: Sequence[str]) -> dict[str, object]:
    host = inputs.host
    rules = resources.device_rules(
        host.device_cgroup_rules or (), inputs.devices, privileged=is_privileged_on_host(host)
    )
    # Only an update has a reservation to take back. At a start, runc would reserve all memory for -1.
    limited = msgspec.structs.replace(host, memory_reservation=max(host.memory_reservation, 0))
    document: dict[str, object] = {
        "cgroupsPath": cgroup_path(inputs),
        "namespaces": namespaces(inputs),
        "resources": {**resources.limits(limited, inputs.device_numbers), "devices": rules},
        "devices": [_device(node) for node in device_nodes(inputs.devices)],
        "sysctl": sysctls(inputs),
    }
    if inputs.traits.id_map is not None and is_remapped(host, inputs.traits):
        document["uidMappings"] = id_mappings.encode(inputs.traits.id_map.uids)
        document["gidMappings"] = id_mappings.encode(inputs.traits.id_map.gids)
    if is_privileged_inside(host):
        document["delegateCgroup"] = True  # An extension for the native runtime
    propagation = rootfs_propagation(inputs.mounts)
    if propagation:
        document["rootfsPropagation"] = propagation
    if inputs.selinux:
        document["mountLabel"] = inputs.selinux.mount
    document["maskedPaths"] = list(masked_paths(host, inputs.traits.masked_paths))
    document["readonlyPaths"] = list(readonly_paths(host))
    profile = seccomp_profile(host, inputs.traits)
    if profile is not None:
        traits = inputs.traits
        calls = seccomp.for_process(profile, frozenset(capability_names), traits.machine, traits.kernel)
        document["seccomp"] = seccomp.without_socketcall_socket(calls) if inputs.is_egress_restricted else calls
    return document


def is_remapped(host: HostConfig, traits: HostTraits) -> bool:
    """Whether the container's root is another user on the host."""
    return traits.id_map is not None and host.userns_mode != "host"


def seccomp_profile(host: HostConfig, traits: HostTraits) -> Mapping[str, object] | None:
    """Return the seccomp profile: the option's, none for containers with privileges on the host, else the daemon's."""
    option = security_option(host, "seccomp")
    if option == "unconfined" or (is_privileged_on_host(host) and not option):
        return None
    if option and option != "builtin":
        return seccomp.load(option)
    if traits.profile is not None and is_privileged_inside(host):
        return seccomp.for_nesting(traits.profile)
    return traits.profile


def cgroup_path(inputs: SpecInput) -> str:
    """Return a path, or for systemd runc's form `slice:prefix:name`."""
    parent = inputs.host.cgroup_parent or inputs.traits.cgroup_parent
    if inputs.traits.cgroup_driver == "systemd":
        usual = "user.slice" if inputs.traits.rootless else "system.slice"
        return f"{parent or usual}:docker:{inputs.container_id}"
    parent = parent or DEFAULT_CGROUP_PARENT
    return f"{parent.rstrip('/')}/{inputs.container_id}"


def namespaces(inputs: SpecInput) -> list[dict[str, str]]:
    """Return new namespaces, and those to join (with a path). A namespace that is missing here is the host's."""
    host = inputs.host
    shared = inputs.shared
    entries = [{"type": "mount"}]
    if is_remapped(host, inputs.traits):
        entries.insert(0, _namespace("user", shared.user))
    if host.uts_mode != "host":
        entries.append({"type": "uts"})
    if not shared.host_network:
        entries.append(_namespace("network", shared.network))
    if host.pid_mode != "host" and not shared.host_pids:
        entries.append(_namespace("pid", shared.pid))
    if host.ipc_mode != "host" and not shared.host_ipc:
        entries.append(_namespace("ipc", shared.ipc))
    if host.cgroupns_mode == "private":
        entries.append({"type": "cgroup"})
    return entries


def _namespace(kind: str, path: str) -> dict[str, str]:
    return {"type": kind, "path": path} if path else {"type": kind}


def device_nodes(devices: Sequence[DeviceNode]) -> list[DeviceNode]:
    """Return the first device for each path. The device cgroup allows the others too, as in moby."""
    by_path: dict[str, DeviceNode] = {}
    for node in devices:
        by_path.setdefault(node.path, node)
    return list(by_path.values())


def _device(node: DeviceNode) -> dict[str, object]:
    return {
        "path": node.path,
        "type": node.kind,
        "major": node.major,
        "minor": node.minor,
        "fileMode": node.mode,
        "uid": node.uid,
        "gid": node.gid,
    }
