"""Finds the container of the process at the other end of a unix socket.

The kernel gives a pidfd of the process that connected (SO_PEERPIDFD, Linux 6.5). What is read from /proc/PID counts
only if that pidfd shows afterwards that the process still runs, so the pid cannot have been reused.

The supervisor writes the path of each container's cgroup to `<exec-root>/groups/<id>`, which is called its claim. A
process belongs to the container if it is in that cgroup, or below it. The whole path must match: a container, or a user
with a delegated cgroup, can give any name to cgroups of their own.
"""

import errno
import functools
import os
import select
import socket

from engine.drivers.interfaces.host import ConnectedSocket
from engine.drivers.linux import mountinfo
from engine.drivers.linux.host.cgroups import discover
from engine.lib.errors import DriverError
from engine.lib.files import closing_fd
from engine.lib.gocompat import regexp

SO_PEERPIDFD = 77
UNIFIED = ""
"""The controllers of cgroup v2, as /proc/PID/cgroup writes them."""
_V1_CONTROLLERS = ("pids", "memory", "devices", "freezer")
"""Every runtime puts its containers into these hierarchies."""
_CONTAINER_CGROUP = regexp.compile(r"(?:docker-)?([0-9a-f]{64})(?:\.scope)?")


class LinuxClientIdentifier:
    """Implements `ClientIdentifier`. It reads the supervisor's claims from files, so no supervisor has to run."""

    def __init__(self, exec_root: str) -> None:
        self._claims = f"{exec_root}/groups"
        self._own_mount_namespace = os.readlink("/proc/self/ns/mnt")
        self._has_pidfds = _has_peer_pidfds()

    @functools.cached_property
    def _roots(self) -> dict[str, str]:
        return cgroup_roots()

    @property
    def obstacle(self) -> str:
        if not self._has_pidfds:
            return "it needs Linux 6.5 or later"
        return "" if self._roots else "the containers of this engine have no cgroups"

    def container_of(self, sock: ConnectedSocket, pid: int) -> str:
        if not pid:
            return ""  # It is outside the engine's PID namespace, and all containers are inside.
        try:
            if self.obstacle:
                return ""
            with closing_fd(sock.getsockopt(socket.SOL_SOCKET, SO_PEERPIDFD)) as pidfd:
                container_id = "" if self._shares_mounts(pid) else self._by_cgroup(pid)
                if _has_ended(pidfd):
                    raise _unidentified("its process has ended")
        except OSError as error:
            has_ended = error.errno in (errno.ESRCH, errno.ENOENT, errno.EINVAL)
            raise _unidentified("its process has ended" if has_ended else str(error.strerror)) from error
        return container_id

    def _shares_mounts(self, pid: int) -> bool:
        """Whether a process has the engine's mount namespace, as most clients do and no container does.

        It saves reading the cgroups, for which the kernel takes a lock that the start of a container can hold.
        """
        try:
            return os.readlink(f"/proc/{pid}/ns/mnt") == self._own_mount_namespace
        except PermissionError:  # a rootless engine asks about a process of the host
            return False

    def _by_cgroup(self, pid: int) -> str:
        with open(f"/proc/{pid}/cgroup", "rb") as file:
            return container_in(os.fsdecode(file.read()), self._roots, self._claims)


def container_in(cgroups: str, roots: dict[str, str], claims: str) -> str:
    """Return the id of the container that a process's cgroups belong to; "" for a process of the host.

    Args:
        cgroups: The text of /proc/PID/cgroup.
        roots: See `cgroup_roots`.
        claims: The folder with a file for each container, which has its cgroup's path.

    Raises:
        DriverError: The cgroups do not tell.
    """
    paths: set[tuple[str, str]] = set()
    for line in cgroups.split("\n")[:-1]:
        _, controllers, path = line.split(":", 2)
        for controller in roots.keys() & controllers.split(","):
            # With v1, a thread that is exiting appears in the root, while the rest of its process may continue.
            if controller == UNIFIED or path != "/":
                paths.add((roots[controller], path))
    if not paths:
        raise _unidentified("its process is in no cgroup")
    below_roots = {path.removeprefix(root) for root, path in paths if path.startswith(root + "/")}
    container_ids = {container_id for path in below_roots for container_id in _claimants(path, claims)}
    if len(container_ids) > 1:
        raise _unidentified("its process is in the cgroups of several containers")
    return next(iter(container_ids), "")


def _claimants(path: str, claims: str) -> list[str]:
    """Return the containers whose cgroup is this one, or one above it."""
    container_ids = []
    names = path.split("/")
    for depth, name in enumerate(names, 1):
        if match := _CONTAINER_CGROUP.fullmatch(name):
            try:
                with open(f"{claims}/{match[1]}", "rb") as claim:
                    claimed_path = os.fsdecode(claim.read()) or f"/docker/{match[1]}"
            except FileNotFoundError:
                continue
            if claimed_path == "/".join(names[:depth]):
                container_ids.append(match[1])
    return container_ids


def cgroup_roots() -> dict[str, str]:
    """Return what precedes the path of a claim in /proc/PID/cgroup, by controller; nothing on a host without cgroups.

    That is "", except for a rootless engine, and for one in a container that has only its own part of a hierarchy.
    """
    facts = discover()
    if facts.version == 2:
        folders = {UNIFIED: facts.unified}
    else:
        folders = {controller: facts.mountpoint(controller) for controller in _V1_CONTROLLERS}
    mounts = [(mount.root, mount.mount_point) for mount in mountinfo.read() if mount.file_system.startswith("cgroup")]
    return {
        controller: root.rstrip("/") + folder.removeprefix(mountpoint)
        for root, mountpoint in mounts
        for controller, folder in folders.items()
        if f"{folder}/".startswith(mountpoint + "/")
    }


def _has_peer_pidfds() -> bool:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        try:
            os.close(ours.getsockopt(socket.SOL_SOCKET, SO_PEERPIDFD))
        except OSError:
            return False
    return True


def _has_ended(pidfd: int) -> bool:
    poll = select.poll()
    poll.register(pidfd, select.POLLIN)
    return bool(poll.poll(0))


def _unidentified(reason: str) -> DriverError:
    return DriverError("identify client", reason)
