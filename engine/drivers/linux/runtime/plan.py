"""Converts an OCI runtime spec to the supervisor's plan, which has only numbers, bytes and paths. Pure.

Owns the meaning of the spec for the native runtime. engine/formats/oci makes the spec, and supervisor/ executes the
plan. If the native runtime does not support something, DriverError(NOT_IMPLEMENTED) is raised here, before anything
happens.
"""

import resource
import shlex
import shutil
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

import msgspec

from engine.aggregates.values.container import capabilities
from engine.aggregates.values.container.id_map import IdRange, outside
from engine.aggregates.values.container.sysctls import sysctl_path
from engine.drivers.interfaces.runtime import ExecLaunch, Launch, LogSpec, RootFilesystem, Stdio
from engine.drivers.linux.host.cgroups import HostFacts
from engine.drivers.linux.logging.log_driver import LinuxLogDriver
from engine.drivers.linux.logging.table import log_plan
from engine.drivers.linux.runtime import cgroup_plan
from engine.drivers.linux.runtime.mount_options import ATTRIBUTES, PROPAGATION, id_ranges, mount_entry
from engine.drivers.linux.runtime.scope_plan import allows_holder, rounded, scope_of
from engine.drivers.linux.seccomp.arguments import for_libseccomp
from engine.drivers.linux.seccomp.compiler import Filter
from engine.drivers.linux.supervisor import kernel
from engine.lib.errors import DriverError, ErrorKind

if TYPE_CHECKING:
    from engine.drivers.linux.supervisor.protocol.plans import (
        ContainerPlan,
        ExecPlan,
        ExternalRuntimePlan,
        MountPlan,
        ProcessPlan,
        RootfsPlan,
        StdioPlan,
        UserNamespace,
    )

LogDrivers = Mapping[str, LinuxLogDriver]

DEVPTS_ID_MAX = 2**31 - 1
"""Older kernels, such as Debian 13's 6.12, read the owners in the options of devpts as signed numbers."""

NAMESPACES = {
    "mount": 0x20000,
    "cgroup": 0x02000000,
    "uts": 0x04000000,
    "ipc": 0x08000000,
    "user": 0x10000000,
    "pid": 0x20000000,
    "network": 0x40000000,
}
RLIMIT_LOCKS = 10
"""Docker's only limit that Python has no constant for. Source: asm-generic/resource.h."""
DEVICE_TYPES = {"c": 0o020000, "u": 0o020000, "b": 0o060000, "p": 0o010000}
DEFAULT_DEVICES = tuple(
    (f"/dev/{name}", 0o020666, major, minor, -1, -1)
    for name, major, minor in (
        ("null", 1, 3), ("zero", 1, 5), ("full", 1, 7), ("random", 1, 8), ("urandom", 1, 9), ("tty", 5, 0),
    )
)  # fmt: skip


def unsupported(what: str) -> DriverError:
    return DriverError("start", f"{what} is not implemented", kind=ErrorKind.NOT_IMPLEMENTED)


def no_log(reason: str) -> DriverError:
    """Return an error with the text that moby's shim and daemon put around a log driver's message."""
    return DriverError("start", f"failed to create task for container: failed to initialize logging driver: {reason}")


def container_plan(launch: Launch, facts: HostFacts, filter_: Filter, logs: LogDrivers) -> ContainerPlan:
    """Return the plan of a native start. `filter_` is the spec's `linux.seccomp`, compiled."""
    spec = launch.spec
    linux = spec.get("linux") or {}
    cgroups_path = linux.get("cgroupsPath") or f"/docker/{launch.container_id}"
    path = cgroup_path(cgroups_path)
    scope = scope_of(cgroups_path)
    resources = linux.get("resources") or {}
    if scope is not None:
        resources = rounded(resources)
    namespaces = {entry["type"]: entry.get("path") or "" for entry in linux.get("namespaces") or ()}
    user = user_namespace(linux, namespaces, launch.netns_fd) if "user" in namespaces else None
    if "mount" not in namespaces or namespaces["mount"]:
        raise unsupported("a container without a mount namespace of its own")
    clone_flags = _clone_flags(namespaces, has_network=launch.netns_fd >= 0)
    group = cgroup_plan.group_plan(facts, path, resources, exists=scope is not None)
    if user is not None and linux.get("delegateCgroup"):
        group = cgroup_plan.delegated(group, user["root"])
    mounts = _mount_plans(launch, facts, namespaces, user, path, delegated="delegation" in group)
    device_nodes = devices(linux) if facts.controls_devices and not _mounts_dev(mounts) else []
    propagation = linux.get("rootfsPropagation") or ""
    return {
        "container_id": launch.container_id,
        "exec_id": "",
        "run": launch.run,
        "namespace_owners": dict(launch.namespace_owners),
        "clone_flags": clone_flags,
        "joins": [
            (joined, NAMESPACES[kind])
            for kind, joined in namespaces.items()
            if joined and kind not in ("pid", "mount", "user")
        ],
        "keyring": keyring(launch.container_id),
        "user_namespace": user,
        "pid_namespace": namespaces.get("pid", ""),
        "own_pid_namespace": "pid" in namespaces and not namespaces["pid"],
        "cgroup_namespace": "cgroup" in namespaces,
        "loopback": bool(clone_flags & NAMESPACES["network"]),
        "cgroup": group,
        "placeholder": 0,
        "needs_holder": scope is not None and allows_holder(resources),
        "rootfs": rootfs_plan(launch.rootfs, linux.get("mountLabel") or ""),
        "propagation": PROPAGATION[propagation or "rslave"],
        "root_propagation": PROPAGATION[propagation] if propagation else 0,
        "mounts": mounts,
        "devices": None if _mounts_dev(mounts) else device_nodes,
        "readonly": bool((spec.get("root") or {}).get("readonly")),
        "masked_paths": list(linux.get("maskedPaths") or ()),
        "readonly_paths": list(linux.get("readonlyPaths") or ()),
        "sysctls": [(sysctl_path(name), value) for name, value in (linux.get("sysctl") or {}).items()],
        "hostname": spec.get("hostname") or "",
        "oom_score_adj": spec["process"].get("oomScoreAdj"),
        "process": process_plan(spec["process"], filter_) | {"prints_exec_error": launch.prints_exec_error},
        "stdio": stdio_plan(launch.stdio, launch.log, logs),
    }


def _clone_flags(namespaces: Mapping[str, str], *, has_network: bool) -> int:
    """Return the flags of the namespaces that are neither joined, nor created before or after the clone."""
    others = ("cgroup", "user", "network") if has_network else ("cgroup", "user")
    return sum(NAMESPACES[kind] for kind, joined in namespaces.items() if not joined and kind not in others)


def _mount_plans(
    launch: Launch,
    facts: HostFacts,
    namespaces: Mapping[str, str],
    user: UserNamespace | None,
    cgroup: str,
    *,
    delegated: bool,
) -> list[MountPlan]:
    """Return the spec's mounts, adapted to the container's namespaces and to what the host allows."""
    mounts = []
    for mount in launch.spec.get("mounts") or ():
        entry = _with_cgroups(mount_entry(mount), facts, cgroup, "cgroup" in namespaces, delegated=delegated)
        if user is not None:
            entry = _shifted(entry, user)
        if namespaces.get("pid"):
            entry = _proc_of_namespace_owner(entry, namespaces["pid"], locked=user is not None)
        mounts.append(entry)
    if not facts.controls_devices and not _mounts_dev(mounts):
        mounts += _bound_devices({entry["destination"] for entry in mounts})
    return mounts


def sources_in_containers(launch: Launch) -> list[str]:
    """Return the sources of those binds that are paths in other running containers."""
    roots = tuple(f"/proc/{pid}/root/" for pid in launch.namespace_owners)
    return [mount["source"] for mount in launch.spec.get("mounts") or () if mount.get("source", "").startswith(roots)]


def native_only_feature(spec: Mapping[str, Any]) -> str:
    """Return what only the native runtime can do for this spec, such as "a user namespace"; "" if there is nothing."""
    linux = spec.get("linux") or {}
    mounts = spec.get("mounts") or ()
    if any(entry["type"] == "user" for entry in linux.get("namespaces") or ()):
        return "a user namespace"
    if any("subpath" in mount or "lowers" in mount for mount in mounts):
        return "a mount of a subpath or of an image"
    if any("uidMappings" in mount for mount in mounts):  # Some runtimes would ignore them.
        return "idmap"
    if linux.get("rootfsPropagation") == "shared":  # The runtime's mount namespace is a slave of the host's.
        return "a bind with shared propagation (rslave works)"
    return ""


def runtime_for_hooks(spec: Mapping[str, Any]) -> str:
    """Return the external runtime for a spec with hooks. NVIDIA's GPUs have some, and `--gpus` needs no other option.

    Raises:
        DriverError: NOT_IMPLEMENTED if none is installed, or if the spec also needs the native runtime.
    """
    if feature := native_only_feature(spec):
        raise unsupported(f"{feature} together with a GPU or another device whose hooks need runc")
    if path := shutil.which("runc") or shutil.which("crun"):
        return shlex.quote(path)
    message = "the native runtime does not run hooks, which this GPU or CDI device needs: install runc or crun"
    raise DriverError("start", message, kind=ErrorKind.NOT_IMPLEMENTED)


def external_runtime_plan(launch: Launch, facts: HostFacts, exec_root: str, logs: LogDrivers) -> ExternalRuntimePlan:
    """Return the plan of a start by an external OCI runtime.

    It has the runtime's config.json, and what the engine does itself: overlay, stdio, and removing the cgroup.
    """
    spec = launch.spec
    if feature := native_only_feature(spec):
        raise unsupported(f"{feature} with the runtime {launch.runtime}")
    linux = spec.get("linux") or {}
    cgroups_path = linux.get("cgroupsPath") or f"/docker/{launch.container_id}"
    path = cgroup_path(cgroups_path)
    bundle = f"{exec_root}/bundles/{launch.container_id}"
    namespaces = [dict(entry) for entry in linux.get("namespaces") or ()]
    for entry in namespaces:
        if entry["type"] == "network" and launch.netns_fd >= 0:
            entry["path"] = bundle + "/netns"
    # The runtime cannot bind a mount of another mount namespace, such as the /dev/shm of `--ipc container:`.
    mounts = spec.get("mounts") or ()
    borrowed = {source: f"{bundle}/borrowed-{number}" for number, source in enumerate(sources_in_containers(launch))}
    config = {
        **spec,
        "mounts": [{**mount, "source": borrowed.get(mount["source"], mount["source"])} for mount in mounts],
        "root": {**(spec.get("root") or {}), "path": bundle + "/rootfs"},
        "process": _external_process(spec["process"], launch.stdio, facts),
        "linux": {**linux, "cgroupsPath": cgroups_path if scope_of(cgroups_path) else path, "namespaces": namespaces},
    }
    if linux.get("rootfsPropagation") == "rslave":  # OCI knows only this name. All the runtime's mounts are slaves.
        config["linux"]["rootfsPropagation"] = "slave"
    if linux.get("seccomp"):
        config["linux"]["seccomp"] = for_libseccomp(linux["seccomp"])
    if not facts.has_cgroups:
        del config["linux"]["cgroupsPath"]
    group = cgroup_plan.group_plan(facts, path, {})
    binary, *arguments = shlex.split(launch.runtime)
    return {
        "container_id": launch.container_id,
        "run": launch.run,
        "namespace_owners": dict(launch.namespace_owners),
        "runtime": shutil.which(binary) or binary,
        "runtime_flags": [*arguments, *(["--systemd-cgroup"] if scope_of(cgroups_path) else [])],
        "config": msgspec.json.encode(config),
        "own_pid_namespace": any(e["type"] == "pid" and not e.get("path") for e in namespaces),
        "cgroup": {**group, "writes": [], "device_program": b""},
        "checkpoint": launch.checkpoint,
        "borrowed_mounts": list(borrowed.items()),
        "hidden_cgroup": facts.unified if facts.version == 1 else "",
        "rootfs": rootfs_plan(launch.rootfs, linux.get("mountLabel") or ""),
        "stdio": stdio_plan(launch.stdio, launch.log, logs),
    }


def rootfs_plan(rootfs: RootFilesystem, label: str) -> RootfsPlan:
    return {
        "lowers": list(rootfs.lowers),
        "upper": rootfs.upper,
        "work": rootfs.work,
        "volatile": rootfs.volatile,
        "label": label,
    }


def exec_plan(launch: ExecLaunch, facts: HostFacts) -> ExecPlan:
    """Return the plan of an exec. The supervisor adds the container's seccomp filter."""
    return {
        "container_id": launch.container_id,
        "exec_id": launch.exec_id,
        "run": 0,
        "container_pid": launch.container_pid,
        "is_probe": launch.is_probe,
        "document": msgspec.json.encode(_external_process(launch.process, launch.stdio, facts)),
        "keyring": keyring(launch.container_id),
        "oom_score_adj": launch.process.get("oomScoreAdj"),
        "process": process_plan(launch.process, Filter()) | {"prints_exec_error": True},
        "stdio": stdio_plan(launch.stdio, LogSpec(driver="none"), {}),
    }


def user_namespace(linux: Mapping[str, Any], namespaces: Mapping[str, str], netns_fd: int) -> UserNamespace:
    """Return the user namespace of a container: the owner of its network namespace, or another container's."""
    if not namespaces["user"] and netns_fd < 0:
        raise unsupported("a user namespace without a network namespace that belongs to it")
    ranges = {kind: id_ranges(linux.get(f"{kind}Mappings") or ()) for kind in ("uid", "gid")}
    return {
        "path": namespaces["user"],
        "uids": ranges["uid"],
        "gids": ranges["gid"],
        "root": (_host_id(ranges["uid"], 0), _host_id(ranges["gid"], 0)),
        "exclusive": any(entry.get("exclusive") for entry in linux["namespaces"]),
        "is_sandbox": bool(linux.get("delegateCgroup")),
    }


def _host_id(ranges: Iterable[tuple[int, int, int]], inside: int) -> int:
    host_id = outside((IdRange(*id_range) for id_range in ranges), inside)
    if host_id is None:
        raise DriverError("start", f"no mapping for the id {inside}", kind=ErrorKind.INVALID)
    return host_id


def _shifted(entry: MountPlan, user: UserNamespace) -> MountPlan:
    # The host mounts the file system, so convert the owners in its options to ids of the host.
    if entry["type"] not in ("tmpfs", "devpts"):
        return entry
    options = []
    ranges = {"uid": user["uids"], "gid": user["gids"]}
    for option in entry["data"].split(","):
        name, _, value = option.partition("=")
        if name in ranges and value.isdecimal():
            host_id = _host_id(ranges[name], int(value))
            if entry["type"] == "devpts" and host_id > DEVPTS_ID_MAX:
                continue  # A terminal then belongs to the process that opens it.
            option = f"{name}={host_id}"
        options.append(option)
    return {**entry, "data": ",".join(options)}


def keyring(container_id: str) -> bytes:
    """Return the name of a container's session keyring, which is runc's."""
    return f"_ses.{container_id}".encode()


def cgroup_path(text: str) -> str:
    """Return the cgroup path.

    `docker/<id>` and `/docker/<id>` are both below the root of each hierarchy; `a.slice:docker:<id>` is a systemd
    scope.
    """
    scope = scope_of(text)
    if scope is not None:
        return scope.path
    parts = [part for part in text.split("/") if part not in ("", ".")]
    if ".." in parts or not parts:
        raise DriverError("start", f"invalid cgroup path {text!r}", kind=ErrorKind.INVALID)
    return "/" + "/".join(parts)


def process_plan(process: Mapping[str, Any], filter_: Filter) -> ProcessPlan:
    user = process.get("user") or {}
    sets = process.get("capabilities") or {}
    args = list(process.get("args") or ())
    if not args:
        raise DriverError("start", "no command specified", kind=ErrorKind.INVALID)
    return {
        "args": args,
        "env": list(process.get("env") or ()),
        "cwd": process.get("cwd") or "/",
        "uid": user.get("uid", 0),
        "gid": user.get("gid", 0),
        "groups": list(user.get("additionalGids") or ()),
        "umask": user.get("umask", -1),
        "rlimits": [
            (getattr(resource, entry["type"], RLIMIT_LOCKS), _signed(entry["soft"]), _signed(entry["hard"]))
            for entry in process.get("rlimits") or ()
        ],
        "bounding": _capability_mask(sets.get("bounding") or ()),
        "effective": _capability_mask(sets.get("effective") or ()),
        "permitted": _capability_mask(sets.get("permitted") or ()),
        "inheritable": _capability_mask(sets.get("inheritable") or ()),
        "ambient": _capability_mask(sets.get("ambient") or ()),
        "no_new_privileges": bool(process.get("noNewPrivileges")),
        "apparmor": process.get("apparmorProfile") or "",
        "selinux": process.get("selinuxLabel") or "",
        "seccomp": filter_.program,
        "seccomp_flags": filter_.flags,
        "seccomp_early": filter_.early,
    }


def _signed(limit: int) -> int:
    """Convert an unsigned rlimit for Python's `setrlimit`, which takes -1 for "unlimited"."""
    return limit - 2**64 if limit >= 2**63 else limit


def _external_process(process: Mapping[str, Any], stdio: Stdio, facts: HostFacts) -> dict[str, Any]:
    """Return `process` for an external runtime, without capabilities that the engine lacks: runc would fail."""
    sets = {
        kind: [name for name in names if _capability_mask([name]) & facts.capabilities]
        for kind, names in (process.get("capabilities") or {}).items()
    }
    document = {**process, "capabilities": sets, "terminal": stdio.tty}
    if stdio.tty and stdio.height and stdio.width:
        document["consoleSize"] = {"height": stdio.height, "width": stdio.width}
    return document


def _capability_mask(names: Iterable[str]) -> int:
    """Return the capabilities as bits. An unknown name is a bug in the spec."""
    return sum(1 << capabilities.ALL.index(name) for name in set(names))


def stdio_plan(stdio: Stdio, log: LogSpec, logs: LogDrivers) -> StdioPlan:
    """Return the plan of a process's streams. Raises DriverError for log options that do not work."""
    try:
        planned_log = log_plan(log, logs)
    except ValueError as error:
        raise no_log(str(error)) from error
    return {
        "tty": stdio.tty,
        "open_stdin": stdio.open_stdin,
        "stdin_once": stdio.stdin_once,
        "height": stdio.height,
        "width": stdio.width,
        "log": planned_log,
    }


def devices(linux: Mapping[str, Any]) -> list[tuple[str, int, int, int, int, int]]:
    """Return the default devices whose paths the spec does not use, and then the spec's in its order, as in runc."""
    requested = {device[0]: device for device in map(_device, linux.get("devices") or ())}
    return [*(device for device in DEFAULT_DEVICES if device[0] not in requested), *requested.values()]


def _bound_devices(destinations: set[str]) -> list[MountPlan]:
    # A user namespace cannot create the usual device nodes.
    paths = (path for path, *_ in DEFAULT_DEVICES if path not in destinations)
    return [mount_entry({"destination": path, "source": path, "options": ["bind"]}) for path in paths]


def check_user(process: Mapping[str, Any], facts: HostFacts) -> None:
    """Raise DriverError for ids that the engine's user namespace lacks."""
    user = process.get("user") or {}
    (uids, gids) = facts.mapped_ids
    if user.get("uid", 0) >= uids or max((user.get("gid", 0), *user.get("additionalGids", ()))) >= gids:
        message = (
            f"unable to setup user: the engine's user namespace has the ids up to {uids - 1}:{gids - 1}: "
            "give it more in the host's /etc/subuid and /etc/subgid, which a rootless engine reads again after "
            "`ishmaeld teardown --rootless`"
        )
        raise DriverError("start", message, kind=ErrorKind.INVALID, exit_code=128)


def _mounts_dev(mounts: Iterable[MountPlan]) -> bool:
    """Whether the user mounts a directory on /dev. It may be the host's, so it is not changed (as in runc)."""
    return any(entry["type"] == "bind" and entry["destination"].rstrip("/") == "/dev" for entry in mounts)


def _proc_of_namespace_owner(entry: MountPlan, pid_namespace: str, *, locked: bool) -> MountPlan:
    """Replace a new /proc by a bind mount of that of the container whose pid namespace is shared.

    A procfs shows the pid namespace of the process that mounts it, and that process stays outside a shared namespace
    (init/child.py).

    Args:
        entry: Any mount.
        pid_namespace: The namespace's path.
        locked: The masks on /proc are included, because inside a user namespace they cannot be removed.
    """
    if entry["type"] != "proc":
        return entry
    source = pid_namespace.removesuffix("ns/pid") + "root/proc"
    attributes = entry["flags"] & ATTRIBUTES
    return {**entry, "type": "bind", "source": source, "attributes": attributes, "recursive": locked}


def _device(device: Mapping[str, Any]) -> tuple[str, int, int, int, int, int]:
    mode = DEVICE_TYPES[device["type"]] | device.get("fileMode", 0o666) & 0o7777
    return (
        device["path"],
        mode,
        device.get("major", 0),
        device.get("minor", 0),
        device.get("uid", 0),
        device.get("gid", 0),
    )


def _with_cgroups(entry: MountPlan, facts: HostFacts, path: str, namespaced: bool, *, delegated: bool) -> MountPlan:
    """Add the host's hierarchies to a cgroup mount."""
    if entry["type"] != "cgroup":
        return entry
    hierarchies = [h for h in facts.hierarchies if not delegated or cgroup_plan.can_delegate(h.name)]
    if len(hierarchies) < len(facts.hierarchies):
        # An engine inside would fail on the missing one, which systemd mounts if it can create the mount point.
        entry = {**entry, "attributes": entry["attributes"] | kernel.MOUNT_ATTR_RDONLY, "attributes_recursive": False}
    links = [(h.name, c) for h in hierarchies if len(h.controllers) > 1 for c in h.controllers]
    return entry | {
        "unified": facts.version == 2,
        "namespaced": namespaced,
        "hierarchies": [(h.name, h.options, h.mountpoint + path) for h in hierarchies],
        "links": links,
    }
