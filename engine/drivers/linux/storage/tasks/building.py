"""Worker tasks for the trees of builds: file operations of a step, digests of what a step reads, small files.

The sandbox mounts each tree, so a task gets it as one directory.
"""

import base64
import contextlib
import io
import os
import stat
from collections.abc import Iterable

from engine.drivers.linux.sandbox.protocol import TaskError
from engine.drivers.linux.storage.tar.decompress import (
    CompressionError,
    TrailingDataError,
    decompressed,
    decompressed_up_to_other_data,
)
from engine.drivers.linux.storage.tar.reader import TarError, TarReader
from engine.drivers.linux.storage.tar.unpack import Rules, Unpacker, UnpackError
from engine.drivers.linux.storage.tar.writer import TreeWriter
from engine.drivers.linux.storage.tasks.fields import (
    Action,
    DigestFields,
    EditFields,
    NamedOwner,
    ReadFields,
    ReceiveTreeFields,
    TreeFields,
)
from engine.drivers.linux.storage.tasks.users import checked_id, parse_group, parse_id, parse_passwd
from engine.drivers.linux.storage.tree.build_copy import DIRECTORY_MODE, UNCHANGED, Attributes, Copier
from engine.drivers.linux.storage.tree.digest import TreeDigest
from engine.drivers.linux.storage.tree.file_contents import read_file, read_small_files
from engine.drivers.linux.storage.tree.rooted import LayerRoot, NotRegularError, Root, split, walk
from engine.drivers.linux.storage.tree.selecting import has_wildcards, matches, new_mode, selection
from engine.drivers.linux.storage.tree.vanishing import skip_if_vanished
from engine.lib.files import closing_fd
from engine.lib.removal import remove_tree

_USER_FILE_BYTES_MAX = 10 << 20


def edit_tree(fields: EditFields[str]) -> None:
    """Apply file actions to one tree, in order."""
    target = Root(fields["target"])
    if fields["upper"] is not None:
        target.upper = Root(fields["upper"])
    sources: list[Root] = [LayerRoot(source) for source in fields["sources"]]
    for action in fields["actions"]:
        _ACTIONS[action["kind"]](action, target, sources)


def digest_tree(fields: DigestFields[str]) -> list[str]:
    """Return a digest for each selection, or "" if it selects nothing."""
    root = LayerRoot(fields["tree"])
    tree_digest = TreeDigest(root, use_cached_digests=fields["use_cached_digests"])
    digests = []
    for request in fields["selections"]:
        path = os.fsencode(request["path"])
        follow = request["follow_symlink"]
        is_pattern = request["wildcard"] and has_wildcards(path)
        paths = matches(root, path, follow=follow) if is_pattern else [path]
        selected = selection(request["include"], request["exclude"])[0]
        digests.append(
            tree_digest.of(paths, selected, follow=follow, named=request["wildcard"], are_matches=is_pattern)
        )
    return digests


def read_tree(fields: ReadFields[str]) -> list[str | None]:
    """Return the result of `read_file` for each path."""
    root = LayerRoot(fields["tree"])
    return [read_file(root, path, fields["offset"], fields["length"]) for path in fields["paths"]]


def receive_tree(fields: ReceiveTreeFields[str]) -> dict[str, str | None]:
    """Unpack the archive on stdin, compressed or not, as root's files. Return the result of `read_small_files`."""
    raw = io.FileIO(0, closefd=False)
    root = Root(fields["directory"])
    unpacker = Unpacker(root.fd, Rules(layer=False, owner=(0, 0)))
    try:
        reader = TarReader(decompressed(raw))
        unpacker.apply(reader)
        reader.drain()
    except (TarError, UnpackError, CompressionError) as error:
        raise TaskError("invalid", f"error processing the build context: {error}") from error
    # Read what follows the archive, because the engine writes until the client has sent everything
    while raw.read(1 << 20):
        pass
    return read_small_files(root, fields["preload"])


def archive_tree(fields: TreeFields[str]) -> None:
    """Write a tar of the whole tree to stdout."""
    writer = TreeWriter(1)
    fd = LayerRoot(fields["tree"]).directory(b"")
    os.fchdir(fd)
    for path, status in walk(fd, b""):
        with skip_if_vanished():
            writer.entry(path, path, status)
    writer.finish()


# --- actions ---


def _copy(action: Action, target: Root, sources: list[Root]) -> None:
    source = sources[action["source"]]
    selected, deep = selection(action["include"], action["exclude"])
    attributes = Attributes(
        _owner(action, target, sources), new_mode(action["mode_text"], action["mode"]), action["timestamp"]
    )
    # As in fsutil's copy.go, only a numeric mode also applies to new parents, and without its special bits.
    directory_mode = DIRECTORY_MODE if action["mode_text"] or action["mode"] < 0 else action["mode"] & 0o777
    copier = Copier(
        target,
        attributes,
        selected=selected,
        deep=deep,
        replace=action["always_replace"],
        directory_mode=directory_mode,
    )
    destination = os.fsencode(action["dest"])
    if not action["create_dest"] and target.stat(split(target.resolve(destination))[0]) is None:
        raise TaskError("system", f"failed to stat {action['dest']}: no such file or directory")
    for required in action["required"]:
        if not _is_included(required, action, source):
            raise TaskError("not found", f"{required} not found")
    path = None
    for path in _sources_of(action, source):
        if action["unpack"] and _unpacked(source, path, copier, target, destination, attributes):
            continue
        copier.copy(source, path, destination, follow=action["follow_symlink"], contents=action["dir_contents"])
    if path is None and not action["empty_wildcard"]:
        raise TaskError("not found", f"{action['src']} not found")


def _is_included(path: str, action: Action, source: Root) -> bool:
    """Return whether a path exists, and the copy's patterns reach it. They follow no link below the copy's source."""
    resolved = source.resolve(os.fsencode(path), last=False)
    if source.stat(resolved) is None:
        return False
    included = selection(action["include"], [])[0]
    top = source.resolve(os.fsencode(action["src"]))
    return included is None or included(os.fsdecode(os.path.relpath(b"/" + resolved, b"/" + top)))


def _sources_of(action: Action, root: Root) -> Iterable[bytes]:
    """Return the paths of a copy. A path without wildcards is returned whether it exists or not."""
    path = os.fsencode(action["src"])
    return matches(root, path, follow=action["follow_symlink"]) if action["wildcard"] else [path]


def _unpacked(
    source: Root, path: bytes, copier: Copier, target: Root, destination: bytes, attributes: Attributes
) -> bool:
    """ADD: unpack an archive into the destination. Returns whether the source was an archive."""
    resolved = source.resolve(path)
    status = source.stat(resolved)
    if status is None or not stat.S_ISREG(status.st_mode) or not _is_archive(source, resolved):
        return False
    directory = target.resolve(destination)
    copier.make_directories(directory)
    with (
        open(source.open(resolved, os.O_RDONLY), "rb", buffering=0) as file,
        closing_fd(target.directory(directory)) as root_fd,
    ):
        reader = TarReader(decompressed_up_to_other_data(file))
        try:
            # BuildKit unpacks after a chroot, so no link leads out of the destination.
            Unpacker(root_fd, Rules(layer=False, owner=attributes.owner)).apply(reader)
            with contextlib.suppress(TrailingDataError):  # BuildKit stops reading at the end of the archive.
                reader.drain()
        except (TarError, UnpackError, CompressionError) as error:
            raise TaskError("invalid", f"failed to unpack {os.fsdecode(path)}: {error}") from error
    return True


def _is_archive(source: Root, resolved: bytes) -> bool:
    with open(source.open(resolved, os.O_RDONLY), "rb", buffering=0) as file:
        try:
            return next(iter(TarReader(decompressed(file, reads_ahead=False))), None) is not None
        except TarError, CompressionError:
            return False


def _make_directory(action: Action, target: Root, sources: list[Root]) -> None:
    resolved = target.resolve(os.fsencode(action["path"]))
    mode = action["mode"] & 0o777
    existing = target.stat(resolved)
    if existing is not None and (stat.S_ISDIR(existing.st_mode) or not action["parents"]):
        return
    if not action["parents"] and target.stat(split(resolved)[0]) is None:
        raise TaskError("system", f"mkdir {action['path']}: no such file or directory")
    attributes = Attributes(_owner(action, target, sources), None, action["timestamp"])
    Copier(target, attributes).make_directories(resolved, mode)


def _make_file(action: Action, target: Root, sources: list[Root]) -> None:
    resolved = target.resolve(os.fsencode(action["path"]))
    parent, base = split(resolved)
    existing = target.stat(resolved)
    if existing is not None and not stat.S_ISREG(existing.st_mode):  # the data would go to a device of the host
        raise TaskError("invalid", f"open {action['path']}: not a regular file")
    with closing_fd(target.directory(parent)) as fd:
        flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC
        with open(os.open(base, flags, action["mode"] & 0o777, dir_fd=fd), "wb") as file:
            file.write(base64.b64decode(action["data"]))
        _set_owner_and_time(action, f"/proc/self/fd/{fd}/{os.fsdecode(base)}", target, sources)


def _make_symlink(action: Action, target: Root, sources: list[Root]) -> None:
    parent, base = split(target.resolve(os.fsencode(action["new_path"])))
    with closing_fd(target.directory(parent)) as fd:
        os.symlink(action["old_path"], base, dir_fd=fd)
        _set_owner_and_time(action, f"/proc/self/fd/{fd}/{os.fsdecode(base)}", target, sources)


def _set_owner_and_time(action: Action, path: str, target: Root, sources: list[Root]) -> None:
    owner = _owner(action, target, sources)
    time = action["timestamp"]
    if owner is not None:
        os.chown(path, *owner, follow_symlinks=False)
    if time != UNCHANGED:
        os.utime(path, ns=(time, time), follow_symlinks=False)


def _remove(action: Action, target: Root, sources: list[Root]) -> None:
    path = os.fsencode(action["path"])
    for match in matches(target, path, follow=False) if action["wildcard"] else [path]:
        resolved = target.resolve(match, last=False)
        status = target.stat(resolved)
        parent, base = split(resolved)
        if not resolved:
            raise TaskError("invalid", "rmPath: invalid empty path")
        if status is None:
            if action["allow_missing"]:
                continue
            raise TaskError("not found", f"stat {os.fsdecode(match)}: no such file or directory")
        with closing_fd(target.directory(parent)) as fd:
            if stat.S_ISDIR(status.st_mode):
                remove_tree(fd, base)
            else:
                os.unlink(base, dir_fd=fd)


_ACTIONS = {
    "copy": _copy, "mkdir": _make_directory, "mkfile": _make_file, "symlink": _make_symlink, "rm": _remove,
}  # fmt: skip


# --- owners ---


def _owner(action: Action, target: Root, sources: list[Root]) -> tuple[int, int] | None:
    """Return the uid and gid that an action requests, if any.

    A user without a group gets its own group, or the group with the same number. Unknown names mean root, as in
    BuildKit.
    """
    owner = action["owner"]
    if owner is None:
        return None
    uid = 0
    gid = 0
    user = owner["user"]
    group = owner["group"]
    if user is not None and user["by_name"] is not None:
        name = user["by_name"]["name"]
        if (number := parse_id(name)) is not None:
            uid = gid = number
        else:
            users = parse_passwd(_read_names(user["by_name"], "etc/passwd", target, sources))
            uid, gid = next(
                ((checked_id(entry.uid), checked_id(entry.gid)) for entry in users if entry.name == name), (0, 0)
            )
    elif user is not None and user["by_id"] is not None:
        uid = gid = user["by_id"]
    if group is not None and group["by_name"] is not None:
        name = group["by_name"]["name"]
        if (number := parse_id(name)) is not None:
            gid = number
        else:
            groups = parse_group(_read_names(group["by_name"], "etc/group", target, sources))
            gid = next((checked_id(entry.gid) for entry in groups if entry.name == name), gid)
    elif group is not None and group["by_id"] is not None:
        gid = group["by_id"]
    return uid, gid


def _read_names(named: NamedOwner, path: str, target: Root, sources: list[Root]) -> bytes:
    """Return the passwd or group file in which a name is looked up; b"" if it does not exist."""
    root = target if named["input"] < 0 else sources[named["input"]]
    try:
        fd = root.open(root.resolve(path.encode()), os.O_RDONLY)
    except FileNotFoundError, NotADirectoryError:
        return b""
    except NotRegularError as error:
        raise TaskError("invalid", f"/{path} is not a regular file") from error
    with open(fd, "rb") as file:
        text = file.read(_USER_FILE_BYTES_MAX + 1)
    if len(text) > _USER_FILE_BYTES_MAX:
        raise TaskError("invalid", f'"/{path}" exceeds {_USER_FILE_BYTES_MAX} bytes')
    return text
