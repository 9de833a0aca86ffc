"""`docker top`: the output of the host's `ps` for a container's processes. Also finds the user of a port or file.

The user's arguments determine the columns; only the PID column is required. Source: moby daemon/top_unix.go.
"""

import contextlib
import errno
import ipaddress
import os
import stat
import subprocess
import sys
from collections.abc import Collection, Iterator, Sequence
from functools import partial
from itertools import islice, takewhile
from pathlib import PurePath
from typing import Any

import trio

from engine.drivers.interfaces.host import MountChange, PortUser
from engine.drivers.linux import mountinfo
from engine.drivers.linux.host import listing, shells
from engine.lib.concurrency.background import background_nursery
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.gocompat import regexp
from engine.lib.printable import printable

TIMEOUT_S = 10.0
LISTINGS_MAX = 4
"""Each listing is a process that reads all of /proc."""
OUTPUT_BYTES_MAX = 16 << 20
"""A container chooses the number of its processes, and their command lines."""
PORT_TIMEOUT_S = 2.0
_TCP_LISTEN = "0A"
_LISTENERS_MAX = 1 << 17
_FILES_MAX = 100
_NAMESPACE_PROBES_MAX = 3
"""One process shows all sockets of its namespace, unless it has just ended."""
_COMMON_FDINFO_LINES = 4
"""Every descriptor has `pos`, `flags`, `mnt_id` and `ino`."""
_USER = regexp.compile(r'users:\(\("(.{1,15}?)",pid=(\d+),')
_LOCAL = regexp.compile(r"\s\[?([0-9a-f.:*]+)\]?(?:%\S+)?:\d+\s")
"""The first address in a line of `ss`: `127.0.0.53%lo:53`, `[::1]:80`, or `*:80` for all of both families."""
_RENAMED = regexp.compile(r"\s+([^\s]*)=\s*(PID[^\s]*)")
"""A column with another one's header: `-o comm=PID`."""


class ProcessTable:
    """Implements the interface of the same name."""

    def __init__(self) -> None:
        self._listings = trio.CapacityLimiter(LISTINGS_MAX)

    async def port_user(self, port: int, protocol: str, addresses: Collection[str]) -> PortUser | None:
        with trio.move_on_after(PORT_TIMEOUT_S), contextlib.suppress(OSError):
            options = ["--no-header", "--listening", "--numeric", "--processes", f"--{protocol}"]
            command = ["ss", *options, f"sport = :{port}"]
            result = await trio.run_process(command, capture_stdout=True, stderr=subprocess.DEVNULL, check=False)
            for line in result.stdout.decode(errors="replace").splitlines():
                if (local := _LOCAL.search(line)) and any(_overlap(local[1], address) for address in addresses):
                    program = f"{match[1]} (pid {match[2]})" if (match := _USER.search(line)) else ""
                    host = f"[{local[1]}]" if ":" in local[1] else local[1]
                    return PortUser(address=f"{host}:{port}", program=printable(program))
        return None

    async def listening_ports(self, pids: Sequence[int], *, with_loopback: bool) -> frozenset[int]:
        try:
            return await trio.to_thread.run_sync(_listening_ports, pids, with_loopback, limiter=self._listings)
        except OSError as error:
            raise DriverError("list ports", f"cannot list the sockets of a container: {error}") from error

    async def signal_behind_shell(self, first_pid: int, pids: Sequence[int], signal: int) -> None:
        await trio.to_thread.run_sync(shells.signal_programs, first_pid, pids, signal, limiter=self._listings)

    async def file_in_use(self, pids: Sequence[int], place: str) -> str:
        prefix = f"{place.rstrip('/')}/"
        paths = (path for pid in pids for path in _files_in_use(pid) if f"{path}/".startswith(prefix))
        try:
            return await trio.to_thread.run_sync(next, paths, "", limiter=self._listings)
        except OSError as error:
            raise DriverError("restore folder", f"cannot list the open files of a container: {error}") from error

    async def files_being_written(self, pids: Sequence[int], prefix: str) -> Sequence[str]:
        opened = (path for pid in pids for path in listing.read_each(f"/proc/{pid}/fd", _path_if_writable))
        paths = (path for path in opened if path.startswith(prefix) and not path.endswith(" (deleted)"))
        try:
            return await trio.to_thread.run_sync(list, islice(paths, _FILES_MAX), limiter=self._listings)
        except OSError as error:
            raise DriverError("snapshot", f"cannot list the open files of a container: {error}") from error

    async def mount_change(self, pid: int, destination: str, source: str, others: Collection[str]) -> MountChange:
        try:
            return await trio.to_thread.run_sync(
                _mount_change, pid, destination, source, others, limiter=self._listings
            )
        except OSError as error:
            raise DriverError("snapshot", f"cannot list the mounts of a container: {error}") from error

    async def rows(self, arguments: str, pids: Sequence[int]) -> dict[str, Any]:
        for renamed in _RENAMED.finditer(arguments):
            column, header = renamed.groups()
            if column != "pid":
                raise DriverError("top", f'specifying "{column}={header}" is not allowed')
        options = arguments.split(" ")
        async with self._listings:
            result = await _ps([*options, "-q" + ",".join(map(str, pids))]) if pids else None
            if result is None or result.returncode:
                result = await _ps(
                    options
                )  # some options (such as f) do not work with -q; `table` filters the pids anyway
        if result.returncode:
            reason = result.stderr.decode(errors="replace").split("\n")[0]
            raise DriverError("top", f"ps: {reason or f'exit status {result.returncode}'}")
        return table(result.stdout.decode(errors="replace"), pids)


def _mount_change(pid: int, destination: str, source: str, others: Collection[str]) -> MountChange:
    """Compare tables of mounts. They follow a renamed or removed folder, and need no access to the container."""
    try:
        inside = list(mountinfo.read(f"/proc/{pid}/mountinfo"))
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.ESRCH, errno.EINVAL):  # The process has ended.
            return MountChange.NONE
        raise
    path = PurePath(source)
    on_host = list(mountinfo.read())
    present = [mount for mount in inside if mount.mount_point == destination]
    above = [mount for mount in on_host if path.is_relative_to(mount.mount_point)]
    if not present or not above:
        return MountChange.NONE
    holder = max(reversed(above), key=lambda mount: len(mount.mount_point))
    roots = [mount.root for mount in present if mount.device == holder.device]
    below = {
        destination + mount.mount_point.removeprefix(source)
        for mount in on_host
        if mount.mount_point.startswith(f"{source}/")
    }
    has_new_disk = not below <= {mount.mount_point for mount in inside}
    # Only disks count as lost, because a container may mount other file systems itself.
    inner = [other for other in others if other.startswith(f"{destination}/")]
    has_lost_disk = any(
        mount.mount_point.startswith(f"{destination}/")
        and mount.mount_point not in below
        and mount.source.startswith("/dev/")
        and mount.source != "/dev/fuse"
        and mount.device != holder.device
        and not any(PurePath(mount.mount_point).is_relative_to(other) for other in inner)
        for mount in inside
    )
    if not roots or has_new_disk or has_lost_disk:
        return MountChange.OTHER_DISK
    if str(holder.root / path.relative_to(holder.mount_point)) in roots:
        return MountChange.NONE
    return MountChange.DELETED if roots[-1].endswith("//deleted") else MountChange.MOVED


def _listening_ports(pids: Sequence[int], with_loopback: bool) -> frozenset[int]:
    """Other containers or the host may share the network namespace, so only sockets that a process has open count."""
    unclaimed = next(filter(None, (_listeners_seen_by(pid, with_loopback) for pid in pids[:_NAMESPACE_PROBES_MAX])), {})
    ports: set[int] = set()
    for pid in pids:
        if not unclaimed:
            break
        links = listing.read_each(f"/proc/{pid}/fd", os.readlink)
        ports.update(unclaimed.pop(link) for link in links if link in unclaimed)
    return frozenset(ports)


def _listeners_seen_by(pid: int, with_loopback: bool) -> dict[str, int]:
    """Return the port of each listening socket in a process's network namespace, by a name like `socket:[4711]`."""
    listeners = {}
    for table in ("tcp", "tcp6"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError), open(f"/proc/{pid}/net/{table}") as lines:
            rows = (line.split() for line in islice(lines, 1, _LISTENERS_MAX))
            for row in takewhile(lambda row: row[3] == _TCP_LISTEN, rows):  # The kernel lists the listeners first.
                address, _, port = row[1].partition(":")
                if with_loopback or not _is_loopback(address):
                    listeners[f"socket:[{row[9]}]"] = int(port, 16)
    return listeners


def _is_loopback(digits: str) -> bool:
    """Judge an address of /proc/net/tcp, which consists of words of 32 bits in the host's byte order."""
    words = (int(digits[start : start + 8], 16).to_bytes(4, sys.byteorder) for start in range(0, len(digits), 8))
    address = ipaddress.ip_address(b"".join(words))
    mapped = address.ipv4_mapped if isinstance(address, ipaddress.IPv6Address) else None
    return (mapped or address).is_loopback


def _files_in_use(pid: int) -> Iterator[str]:
    """Yield the paths that a process has mapped or open for writing. Only /proc is asked, not their file systems."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # The process has ended.
        with open(f"/proc/{pid}/maps", encoding="utf-8", errors="surrogateescape") as mappings:
            yield from (line.rstrip("\n").split(maxsplit=5)[-1] for line in mappings)
    yield from filter(None, listing.read_each(f"/proc/{pid}/fd", _path_if_writable))


def _path_if_writable(descriptor: str) -> str:
    return os.readlink(descriptor) if os.lstat(descriptor).st_mode & stat.S_IWUSR else ""


def inodes_with_direct_writers() -> list[int]:
    """Return the inode numbers of the files that any process has open for writing with O_DIRECT. Blocking.

    They may be of any file system. Only /proc is asked, so a share that has died delays nothing.
    """
    by_process = listing.read_processes(lambda pid: set(listing.read_each(f"/proc/{pid}/fd", _inode_if_direct)))
    return sorted({inode for inodes in by_process.values() for inode in inodes if inode is not None})


def _inode_if_direct(descriptor: str) -> int | None:
    if not os.lstat(descriptor).st_mode & stat.S_IWUSR:
        return None
    with open(descriptor.replace("/fd/", "/fdinfo/"), "rb") as lines:
        fields = dict(line.split(b":") for line in islice(lines, _COMMON_FDINFO_LINES))
    return int(fields[b"ino"]) if int(fields[b"flags"], 8) & os.O_DIRECT else None


def _overlap(bound: str, wanted: str) -> bool:
    """Return whether a socket on the address `bound`, as `ss` prints it, keeps another from binding `wanted`."""
    if bound == "*":
        return True
    try:
        first, second = (ipaddress.ip_address(address.removeprefix("::ffff:")) for address in (bound, wanted))
    except ValueError:
        return False
    return first.version == second.version and (first == second or first.is_unspecified or second.is_unspecified)


async def _ps(options: list[str]) -> subprocess.CompletedProcess[bytes]:
    run = partial(trio.run_process, ["ps", *options], stdout=subprocess.PIPE, stderr=subprocess.PIPE, check=False)
    try:
        with trio.fail_after(TIMEOUT_S):
            async with background_nursery() as nursery:
                process = await nursery.start(run)
                async with process.stdout, process.stderr:
                    output = await _read_output(process.stdout)
                    errors = await _read_output(process.stderr)  # They are a few lines, which fit into the pipe.
                return subprocess.CompletedProcess(process.args, await process.wait(), output, errors)
    except FileNotFoundError as error:
        raise DriverError("top", 'ps: exec: "ps": executable file not found in $PATH', kind=ErrorKind.SYSTEM) from error
    except trio.TooSlowError as error:
        raise DriverError("top", "ps: it did not answer in time") from error


async def _read_output(stream: trio.abc.ReceiveStream) -> bytes:
    output = bytearray()
    async for chunk in stream:
        output += chunk
        if len(output) > OUTPUT_BYTES_MAX:
            remedy = "leave out the command lines, as with `-o pid,comm`"
            raise DriverError("top", f"ps: its output is larger than {OUTPUT_BYTES_MAX >> 20} MiB: {remedy}")
    return bytes(output)


def table(output: str, pids: Collection[int]) -> dict[str, Any]:
    """Split the output of `ps` into titles and the rows of `pids`.

    The rest of a line belongs to the last column. Lines of threads (`-` instead of a pid, with `ps m`) belong to the
    process above them.
    """
    lines = output.split("\n")
    titles = lines[0].split()
    if "PID" not in titles:
        raise DriverError("top", "Couldn't find PID field in ps output")
    index = titles.index("PID")
    last = len(titles) - 1
    rows: list[list[str]] = []
    is_selected = False
    for line in lines[1:]:
        fields = line.split()
        if len(fields) <= max(index, last - 1):
            continue
        if fields[index] != "-":
            if not fields[index].isdecimal():
                raise DriverError("top", f"Unexpected pid '{fields[index]}'")
            is_selected = int(fields[index]) in pids
        if is_selected:
            rows.append([*fields[:last], " ".join(fields[last:])])
    return {"Titles": titles, "Processes": rows}
