"""Worker tasks inside a container's file tree: stat, archive, extract, export.

The worker's root is the container's tree (container_root.py).

Source: moby daemon/archive_unix.go, containerfs_linux.go.
"""

import encodings.unicode_escape  # noqa: F401 - needed after the root has changed
import io
import os
import posixpath
import stat as stat_bits
import time
from collections.abc import Callable
from functools import partial

from engine.drivers.linux.sandbox.protocol import TaskError, report
from engine.drivers.linux.storage.tar.decompress import CompressionError, decompressed
from engine.drivers.linux.storage.tar.reader import TarError, TarReader
from engine.drivers.linux.storage.tar.unpack import Rules, Unpacker, UnpackError
from engine.drivers.linux.storage.tar.writer import TreeWriter, UnprivilegedWriter
from engine.drivers.linux.storage.tasks.container_root import mapped_owner
from engine.drivers.linux.storage.tasks.copied_files import CopiedFiles
from engine.drivers.linux.storage.tasks.fields import ExtractFields, FilesFields, FileStat
from engine.drivers.linux.storage.tasks.users import read_file, resolve_user
from engine.drivers.linux.storage.tree.packets import go_mode
from engine.drivers.linux.storage.tree.rooted import Root


def stat(fields: FilesFields[str, int]) -> FileStat:
    """Return the attributes of a path."""
    path = _absolute(fields["path"])
    status = _lstat(path, fields)
    link = os.path.realpath(path) if stat_bits.S_ISLNK(status.st_mode) else ""
    return {
        "name": _base(path),
        "size": status.st_size,
        "mode": go_mode(status.st_mode),
        "mtime": rfc3339(status.st_mtime_ns),
        "link_target": link,
    }


def archive(fields: FilesFields[str, int]) -> None:
    """Report ready, then write a tar to stdout, in which names start with the path's last component.

    The root of a running container is archived without the contents of /dev, which the runtime has created.
    """
    path = _absolute(fields["path"])
    _lstat(path, fields)
    report(ready=True)
    withheld = [os.stat(secret) for secret in fields["withheld"] if os.path.exists(secret)]
    hides_devices = fields["process"] is not None and os.path.realpath(path) == "/"
    writer_type = UnprivilegedWriter if fields["drops_privileges"] else TreeWriter
    writer = writer_type(1, hidden=[os.fsencode(f"{path.rstrip('/')}/dev")] if hides_devices else (), emptied=withheld)
    name = _base(path)
    # "/" has no last part: its entries start with a slash, as after moby's rebasing.
    writer.tree(os.fsencode(path), os.fsencode(name))
    writer.finish()


def export(fields: FilesFields[str, int]) -> None:
    """Report ready, then write a tar of the whole root to stdout."""
    report(ready=True)
    writer = TreeWriter(1)
    writer.tree(b"/", b"", skip_root=True)
    writer.finish()


def extract(fields: ExtractFields[str, int]) -> list[dict[str, object]] | None:
    """Report ready, then unpack the tar on stdin into the path. Progress counts uncompressed bytes.

    Return the result of `CopiedFiles.read`.
    """
    path = _absolute(fields["path"])
    target = _resolved(path, fields)
    if not stat_bits.S_ISDIR(os.lstat(target).st_mode):
        raise TaskError("invalid", "extraction point is not a directory")
    _refuse_readonly(target, fields)
    owner = mapped_owner(fields) or (_owner(fields["user"]) if fields["copy_uid_gid"] and fields["user"] else None)
    report(ready=True)
    rules = Rules(layer=False, keep_directories=fields["keep_directories"], owner=owner)
    mounts = (destination for _, destination, _ in fields["mounts"])
    copied = CopiedFiles(path, mounts, bytes_max=fields["kept_bytes"], entry_bytes=fields["entry_bytes"])
    root_fd = os.open("/", os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        reader = TarReader(partial(_read_and_report, decompressed(io.FileIO(0, closefd=False))))
        Unpacker(root_fd, rules, os.fsencode(target)).apply(reader, copied.noting(reader))
        reader.drain()
        return copied.read()
    except (TarError, UnpackError, CompressionError) as error:
        raise TaskError("invalid", str(error)) from error
    finally:
        os.close(root_fd)


def _read_and_report(source: Callable[[], bytes]) -> bytes:
    chunk = source()
    report(progress=len(chunk))
    return chunk


# --- paths ---


def _absolute(path: str) -> str:
    """Return an absolute path, cleaned as by Go's filepath.

    A trailing `/` or `/.` is kept, because it means that symlinks are followed and the path must be a directory.
    """
    if "\0" in path:
        raise TaskError("invalid", "invalid argument: a path cannot contain a NUL byte")
    cleaned = posixpath.normpath("/" + path.lstrip("/"))
    if _base(path) == ".":
        cleaned = cleaned.rstrip("/") + "/."
    elif path.endswith("/") and not cleaned.endswith("/"):
        cleaned += "/"
    return cleaned


def _base(path: str) -> str:
    return posixpath.basename(path.rstrip("/")) or "/"


def _lstat(path: str, fields: FilesFields[str, int]) -> os.stat_result:
    try:
        return os.lstat(path)
    except FileNotFoundError:
        raise _missing(fields) from None
    except NotADirectoryError:
        raise TaskError("system", f"lstat {path}: not a directory") from None


def _resolved(path: str, fields: FilesFields[str, int]) -> str:
    try:
        return os.path.realpath(path, strict=True)
    except FileNotFoundError:
        raise _missing(fields) from None


def _missing(fields: FilesFields[str, int]) -> TaskError:
    return TaskError("not found", f"Could not find the file {fields['path']} in container {fields['container']}")


def _refuse_readonly(target: str, fields: FilesFields[str, int]) -> None:
    """Raise Docker's error for a target in a read-only volume or root.

    If only a symlink leads there, this does not notice, and the kernel refuses the write.
    """
    inside = [
        (destination, rw)
        for _, destination, rw in fields["mounts"]
        if target == destination or target.startswith(destination.rstrip("/") + "/")
    ]
    if not inside:
        if fields["readonly"]:
            raise TaskError("invalid", "container rootfs is marked read-only")
    elif not max(inside)[1]:
        raise TaskError("invalid", "mounted volume is marked read-only")


def _owner(user: str) -> tuple[int, int]:
    """Return uid and gid of `user[:group]`, from the container's own files."""
    owner = resolve_user(user, (), partial(read_file, Root("/")))
    return owner.uid, owner.gid


def rfc3339(time_ns: int) -> str:
    """Format as RFC 3339 in UTC, without trailing zeros in the fraction."""
    seconds, nanoseconds = divmod(time_ns, 1_000_000_000)
    fraction = f".{nanoseconds:09d}".rstrip("0") if nanoseconds else ""
    # strftime would read the time zone's file, which is the container's here.
    year, month, day, hour, minute, second = time.gmtime(seconds)[:6]
    return f"{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}{fraction}Z"
