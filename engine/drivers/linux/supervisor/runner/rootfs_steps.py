"""A container's file tree as steps of the fast path (step_list.py). Pure.

init/rootfs.py makes the same tree, and has the reasons. The fast path covers the common case. It follows no symbolic
link to a mount point, so the path in the plan is the real one, and what may be mounted in /proc can be decided here.
For everything else a step fails, or UnsupportedError is raised.
"""

from __future__ import annotations

import errno
import os
import stat
from functools import lru_cache

from .. import kernel
from ..init import rootfs
from ..protocol import wire
from . import step_list as s
from .step_list import FILE, NULL, ROOT, SAVED, TARGET, TREE, USERS, Register, UnsupportedError, branch, call

TYPE_CHECKING = False
if TYPE_CHECKING:
    from ..protocol.plans import ContainerPlan, MountPlan, RootfsPlan

DEPTH_MAX = 16
COVERED_MODES = (0o1777, 0o755, 0o700)
"""A tmpfs takes the mode of the directory that it covers. The option is text, so a list has a step for each mode."""
_DIRECTORY = os.O_PATH | os.O_DIRECTORY
_CLOSE_TARGET, _IS_DIRECTORY = s.close(TARGET), s.has_type(stat.S_IFDIR)
_ENTER_TARGET = call("fchdir", TARGET) + _CLOSE_TARGET
_MOVE = call("move_mount", TREE, "", TARGET, "", kernel.MOVE_MOUNT_F_EMPTY_PATH | kernel.MOVE_MOUNT_T_EMPTY_PATH)
ATTACH = _MOVE + s.close(TREE, TARGET)
"""Mounts TREE on TARGET."""
_SHIFT_OWNERS = call("mount_setattr", TREE, "", kernel.AT_EMPTY_PATH, (kernel.MOUNT_ATTR_IDMAP, 0, 0, USERS), 32)


def tree(plan: ContainerPlan, mountpoint: str) -> bytes:
    """Return the steps from the host's root to the container's.

    `mountpoint` is an empty directory. If the container has a user namespace, USERS must be that namespace.
    """
    if plan["propagation"] & kernel.MS_SHARED:
        raise UnsupportedError("mounts that reach the host would stay there if a later step failed")
    steps = [call("mount", 0, "/", 0, plan["propagation"])]
    layers = plan["rootfs"]
    is_remapped = plan["user_namespace"] is not None
    if is_remapped:
        _refuse_paths_in_binds(plan)
        common, layers = rootfs.layers_below(layers, mountpoint)
        steps += copy_mount(kernel.AT_FDCWD, common), _SHIFT_OWNERS, s.open_file(mountpoint, _DIRECTORY, TARGET), ATTACH
    steps += _overlay(layers, mountpoint), s.open_file(mountpoint, _DIRECTORY, ROOT)
    for entry in plan["mounts"]:
        if entry["shifted"] and not is_remapped:
            entry = {**entry, "shifted": False}
        steps.append(s.shared(_mount, entry, plan["container_id"]))
    if plan["devices"] is not None:
        steps.append(_devices(tuple(plan["devices"])))
    steps.append(_enter(plan["process"]["cwd"]))
    if plan["root_propagation"]:
        steps.append(call("mount", 0, "/", 0, plan["root_propagation"]))
    return b"".join(steps)


def _refuse_paths_in_binds(plan: ContainerPlan) -> None:
    """Raise UnsupportedError if a step could create a file of the host. Only the fallback checks whether it may.

    Comparing the paths is enough, because these steps follow no links.
    """
    mounts = plan["mounts"]
    binds = tuple(
        _normalized(entry["destination"]) + "/" for entry in mounts if entry["type"] == "bind" and not entry["shifted"]
    )
    for path in (plan["process"]["cwd"], *(entry["destination"] for entry in mounts)) if binds else ():
        if _normalized(path).startswith(binds):
            raise UnsupportedError("a path inside a bind, with a user namespace")


@lru_cache(maxsize=8)
def restrictions(readonly: bool, readonly_paths: tuple[str, ...], masked_paths: tuple[str, ...]) -> bytes:
    """Return the steps that make the root and these paths read-only, and hide those. Missing paths are skipped."""
    steps = [_attributes(ROOT, kernel.MOUNT_ATTR_RDONLY)] if readonly else []
    protect = copy_mount(TARGET, recursive=True) + _attributes(TREE, kernel.MOUNT_ATTR_RDONLY, recursive=True) + ATTACH
    steps += (branch(_open(path, links=True), errno.ENOENT, then=protect) for path in readonly_paths)
    if masked_paths:
        steps += s.open_file("/dev/null", os.O_PATH | os.O_NOFOLLOW, NULL), s.examine(NULL)
        steps += s.has_type(stat.S_IFCHR), s.is_device(rootfs.NULL_DEVICE)
    empty = _ENTER_TARGET + call("mount", "tmpfs", ".", "tmpfs", kernel.MS_RDONLY)
    hide = s.examine(TARGET) + branch(_IS_DIRECTORY, then=empty, otherwise=copy_mount(NULL) + ATTACH)
    steps += (branch(_open(path, links=True), errno.ENOENT, then=hide) for path in masked_paths)
    return b"".join(steps) + call("chdir", "/")


def copy_mount(directory: int, path: str = "", *, recursive: bool = False) -> bytes:
    """Return the step that makes TREE a detached copy of a mount."""
    return call(
        "open_tree", directory, path, kernel.OPEN_TREE_CLONE | kernel.OPEN_TREE_CLOEXEC | _at(path, recursive), to=TREE
    )


def _at(path: str, recursive: bool) -> int:
    return (kernel.AT_RECURSIVE if recursive else 0) | (0 if path else kernel.AT_EMPTY_PATH)


def _attributes(directory: int, bits: int, path: str = "", *, recursive: bool = False, propagation: int = 0) -> bytes:
    if not bits and not propagation:
        return b""
    return call("mount_setattr", directory, path, _at(path, recursive), (bits, 0, propagation, 0), 32)


def _propagation(mount: Register, flags: tuple[int, ...]) -> bytes:
    return b"".join(
        _attributes(mount, 0, recursive=bool(flag & kernel.MS_REC), propagation=flag & ~kernel.MS_REC) for flag in flags
    )


def _overlay(layer: RootfsPlan, mountpoint: str) -> bytes:
    if not layer["lowers"]:
        return call("mount", layer["upper"], mountpoint, 0, kernel.MS_BIND)
    options = rootfs.overlay_text([os.fsencode(lower) for lower in layer["lowers"]], layer)
    if len(options) >= rootfs.OPTIONS_MAX:
        raise UnsupportedError("more layers than mount(2) takes")
    return call("mount", "overlay", mountpoint, "overlay", 0, options)


def _open(path: str, *, links: bool = False) -> bytes:
    """Return the step that opens a path inside ROOT as TARGET."""
    resolve = kernel.RESOLVE_IN_ROOT | kernel.RESOLVE_NO_MAGICLINKS | (0 if links else kernel.RESOLVE_NO_SYMLINKS)
    return call("openat2", ROOT, path, (os.O_PATH | os.O_CLOEXEC, 0, resolve), 24, to=TARGET)


def _normalized(path: str) -> str:
    parts = [part for part in path.split("/") if part not in ("", ".")]
    if ".." in parts or len(parts) > DEPTH_MAX:
        raise UnsupportedError(f"the path {path}")
    return "/" + "/".join(parts)


def _destination(path: str, *, directory: bool = True) -> bytes:
    """Like `_open`, but creates what is missing."""
    parent, name = os.path.split(path)
    if not name:
        return _open(path)
    make = call("mkdirat", TARGET, name, 0o755) if directory else call("mknodat", TARGET, name, stat.S_IFREG | 0o755)
    return branch(_open(path), errno.ENOENT, otherwise=_destination(parent) + make + _CLOSE_TARGET + _open(path))


@lru_cache(maxsize=32)
def _mount(encoded: bytes) -> bytes:
    entry: MountPlan = wire.decode(encoded)
    path = _normalized(entry["destination"])
    kind = entry["type"]
    propagation = tuple(entry["propagation"])
    if path == "/" or path.startswith("/proc/") or (path == "/proc" and kind not in ("proc", "bind")):
        raise UnsupportedError(f"a mount at {path}")
    if entry["lowers"] or entry["upper"] or entry["subpath"]:
        raise UnsupportedError("a mount of layers or of a subpath")
    if "id_map" in entry:
        raise UnsupportedError("an id-mapped bind")
    attributes = _attributes(TREE, entry["attributes"], recursive=entry["attributes_recursive"])
    if kind == "bind":
        shift = _SHIFT_OWNERS if entry["shifted"] else b""
        return _source(entry["source"], entry["recursive"]) + shift + attributes + _bind(path, propagation)
    steps = _cgroup(entry, path) if kind == "cgroup" else _filesystem(entry, path)
    if attributes or propagation:
        steps += _open(path) + s.assign(TREE, TARGET) + attributes + _propagation(TREE, propagation) + _CLOSE_TARGET
    return steps


def _source(source: str, recursive: bool) -> bytes:
    namespace, path = map(os.fsdecode, rootfs.locate(os.fsencode(source)))
    copy = copy_mount(kernel.AT_FDCWD, os.path.join("/", path), recursive=recursive)
    if not namespace:
        return copy
    opened = s.open_file("/proc/self/ns/mnt", os.O_RDONLY, SAVED) + s.open_file(namespace, os.O_RDONLY)
    enter, leave = (call("setns", register, kernel.CLONE_NEWNS) + s.close(register) for register in (FILE, SAVED))
    return opened + enter + copy + leave


@lru_cache(maxsize=32)
def _bind(path: str, propagation: tuple[int, ...]) -> bytes:
    steps = s.examine(TREE)
    if path == "/proc":
        steps = s.require_filesystem(TREE, kernel.PROC_MAGIC) + steps + s.has_inode(rootfs.PROC_ROOT_INODE)
    steps += branch(_IS_DIRECTORY, then=_destination(path), otherwise=_destination(path, directory=False))
    return steps + _MOVE + _propagation(TREE, propagation) + s.close(TREE, TARGET)


def _filesystem(entry: MountPlan, path: str) -> bytes:
    def mount(*options: str) -> bytes:
        data = ",".join(filter(None, (*options, entry["data"])))
        return _ENTER_TARGET + call("mount", entry["source"], ".", entry["type"], entry["flags"], data)

    default_mode = _destination(path) + mount()
    if entry["type"] != "tmpfs" or ",mode=" in "," + entry["data"]:
        return default_mode
    covering = s.FAIL
    for mode in COVERED_MODES:
        covering = branch(s.has_permissions(mode), then=mount(f"mode={mode:o}"), otherwise=covering)
    return branch(_open(path), errno.ENOENT, then=s.examine(TARGET) + covering, otherwise=default_mode)


def _cgroup(entry: MountPlan, path: str) -> bytes:
    steps = [_cgroup_top(path, entry["flags"] & ~kernel.MS_RDONLY, entry["unified"])]
    if entry["unified"]:
        return steps[0]
    for name, options, own_group in entry["hierarchies"]:
        steps.append(call("mkdirat", kernel.AT_FDCWD, name, 0o755))
        if entry["namespaced"]:
            source = name if options.startswith("none,") else "cgroup"
            steps.append(call("mount", source, name, "cgroup", entry["flags"], options))
        else:
            steps.append(call("mount", own_group, name, 0, kernel.MS_BIND | kernel.MS_REC))
    steps += (call("symlinkat", name, kernel.AT_FDCWD, link) for name, link in entry["links"])
    return b"".join(steps) + _attributes(kernel.AT_FDCWD, entry["flags"] & rootfs.ATTRIBUTES, ".", recursive=True)


@lru_cache(maxsize=4)
def _cgroup_top(path: str, flags: int, unified: bool) -> bytes:
    steps = _destination(path) + _ENTER_TARGET
    if unified:
        return steps + call("mount", "cgroup", ".", "cgroup2", flags)
    return steps + call("mount", "tmpfs", ".", "tmpfs", flags, "mode=755") + _open(path) + _ENTER_TARGET


@lru_cache(maxsize=4)
def _devices(devices: tuple[tuple[str, int, int, int, int, int], ...]) -> bytes:
    steps = [call("umask", 0, to=SAVED), _destination("/dev")]
    directory = "/dev"
    for path, mode, major, minor, uid, gid in devices:
        parent, name = os.path.split(_normalized(path))
        if parent != directory:
            steps += _CLOSE_TARGET, _destination(directory := parent)
        make = call("mknodat", TARGET, name, mode, s.unsigned(os.makedev(major, minor)))
        steps.append(branch(make, errno.EEXIST, otherwise=call("unlinkat", TARGET, name) + make))
        if uid >= 0:
            steps.append(call("fchownat", TARGET, name, s.unsigned(uid), s.unsigned(gid), kernel.AT_SYMLINK_NOFOLLOW))
    steps += _CLOSE_TARGET, _open("/dev")
    for target, link in rootfs.DEVICE_LINKS:
        make = branch(call("symlinkat", target, TARGET, link), errno.EEXIST)
        steps.append(
            branch(call("faccessat", kernel.AT_FDCWD, target, os.F_OK), then=make) if link == b"core" else make
        )
    return b"".join(steps) + _CLOSE_TARGET + call("umask", SAVED)


@lru_cache(maxsize=8)
def _enter(cwd: str) -> bytes:
    """Return the steps that create the working directory, make ROOT the root, and unmount the host's tree."""
    steps = branch(_open(cwd, links=True), errno.ENOENT, otherwise=_destination(_normalized(cwd))) + _CLOSE_TARGET
    steps += s.open_file("/", _DIRECTORY, TARGET) + call("fchdir", ROOT) + call("pivot_root", ".", ".")
    return steps + _ENTER_TARGET + call("umount2", ".", kernel.MNT_DETACH) + call("chdir", "/")
