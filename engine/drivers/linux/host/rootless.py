"""Moves the process of an ordinary user into the user and mount namespaces of a rootless engine.

The supervisor outlives the engine, so its namespaces are joined if it runs. Otherwise new ones are created. The process
keeps its pid, its descriptors and the host's network. See docs/internals/design/rootless.md.
"""

import fcntl
import os
import pwd
import select
import shutil
import socket
import struct
import subprocess
import sys
from pathlib import Path

from engine.aggregates.values.container.id_map import joined, table
from engine.config import rootless
from engine.config.daemon import ConfigError
from engine.drivers.linux.host import cgroups
from engine.drivers.linux.host.user_namespaces import SUBORDINATE_SIZE, subordinate
from engine.drivers.linux.supervisor import kernel
from engine.drivers.linux.supervisor.server import container_cgroups
from engine.lib import shell

_NAMESPACES = kernel.CLONE_NEWUSER | kernel.CLONE_NEWNS
_MAP_IDS_SCRIPT = 'read -r pid && newuidmap "$pid" $0 && newgidmap "$pid" $1'
_SCOPE_VARIABLE = "ISHMAEL_ROOTLESS_SCOPE"
_CONNECT_S = 10.0


def enter(exec_root: str, *, read_only: bool = False) -> None:
    """Run this command again inside the namespaces, or return if it is there.

    The process must have one thread. The containers of a supervisor that has died are killed, unless the command
    is `read_only`. Such a command must not start a supervisor, which could not kill them later.

    Raises:
        ConfigError: The user or the host is not set up for a rootless engine.
    """
    if rootless.owner() is not None:
        return
    uid = os.geteuid()
    gid = os.getegid()
    if uid == 0:
        raise ConfigError("--rootless is for ordinary users: start the engine without sudo")
    if not os.access(rootless.runtime_folder(), os.W_OK):
        raise ConfigError(
            f"{rootless.runtime_folder()} is not a writable folder: log in directly instead of with su or sudo, or set "
            "XDG_RUNTIME_DIR"
        )
    command = [sys.executable, *sys.orig_argv[1:]]
    os.environ["XDG_RUNTIME_DIR"] = rootless.runtime_folder()
    _move_to_user_manager(command)
    try:
        if not _join_supervisor(exec_root):
            orphans = _claims_of_orphans(exec_root)
            if not read_only:
                # Recovery would kill them, but a new user namespace has no rights over the processes of an earlier one.
                for claim in orphans:
                    container_cgroups.kill_first_process(str(claim))
            _create(_mapping("uid", uid), _mapping("gid", gid))
        kernel.mount(None, b"/", None, kernel.MS_SLAVE | kernel.MS_REC)
    except OSError as error:
        raise ConfigError(
            f"cannot use a user namespace ({(error.strerror or str(error)).lower()}): check the sysctls "
            "user.max_user_namespaces and kernel.apparmor_restrict_unprivileged_userns"
        ) from error
    variables = {"HOME": os.environ.get("HOME") or _user(uid).pw_dir, rootless.OWNER_VARIABLE: f"{uid}:{gid}"}
    os.execve(command[0], command, {**os.environ, **variables})  # noqa: S606 - this program itself


def _move_to_user_manager(command: list[str]) -> None:
    """Run the command again in a scope.

    A process in the cgroup of a login session may not create children in the cgroups that are delegated to its user.
    """
    program = shutil.which("systemd-run")
    if program and cgroups.user_manager() and not cgroups.delegated_cgroup() and _SCOPE_VARIABLE not in os.environ:
        environment = {**os.environ, _SCOPE_VARIABLE: "1"}
        os.execve(program, [program, "--user", "--scope", "--quiet", "--collect", *command], environment)  # noqa: S606


def _is_closed_by_peer(sock: socket.socket) -> bool:
    poll = select.poll()
    poll.register(sock, select.POLLHUP)
    return bool(poll.poll(0))


def _join_supervisor(exec_root: str) -> bool:
    """Return False if no supervisor runs."""
    try:
        cwd = os.getcwd()
    except FileNotFoundError:  # The folder was deleted.
        cwd = "/"
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as sock:
        sock.settimeout(_CONNECT_S)
        try:
            sock.connect(f"{exec_root}/supervisor.sock")
            pid, _, _ = struct.unpack("3i", sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
            with open(kernel.pidfd_open(pid), "rb", buffering=0) as pidfd:
                if _is_closed_by_peer(sock):  # then the pid may have been another process's
                    return False
                kernel.setns(pidfd.fileno(), _NAMESPACES)
            os.setresgid(0, 0, 0)  # After `newgrp`, the process has a group that the namespace does not have.
        except FileNotFoundError, ConnectionRefusedError, ProcessLookupError:
            return False
        except OSError as error:
            raise ConfigError(f"cannot join the supervisor in {exec_root}: {error}") from error
    if os.access(cwd, os.X_OK):
        os.chdir(cwd)
    return True


def _claims_of_orphans(exec_root: str) -> list[Path]:
    """Return the claims that a supervisor has left. Raises ConfigError if it still runs."""
    claims = list(Path(exec_root, "groups").glob("*"))
    if claims and _is_supervisor_running(exec_root):
        raise ConfigError(
            f"containers run under a supervisor that cannot be reached at {exec_root}/supervisor.sock: end their "
            "processes and the supervisor, and try again"
        )
    return claims


def _is_supervisor_running(exec_root: str) -> bool:
    try:
        with open(f"{exec_root}/supervisor.lock", "rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except FileNotFoundError:
        pass
    return False


def _user(uid: int) -> pwd.struct_passwd:
    try:
        return pwd.getpwuid(uid)
    except KeyError as error:
        raise ConfigError(f"the user {uid} has no name on this host") from error


def _mapping(kind: str, own_id: int) -> str:
    """Return the `uid` or `gid` map in which the user is root, and the subordinate ids follow."""
    user = _user(os.geteuid())
    ranges = _without(own_id, subordinate(Path(f"/etc/sub{kind}"), user.pw_name, str(user.pw_uid)))
    if sum(size for _, size in ranges) < SUBORDINATE_SIZE:
        raise ConfigError(
            shell.message(
                t"/etc/sub{kind} must give {user.pw_name} at least {SUBORDINATE_SIZE} ids: add an unused range with "
                t"`usermod --add-sub{kind}s FIRST-LAST {user.pw_name}`"
            )
        )
    if not shutil.which(f"new{kind}map"):
        raise ConfigError(f"new{kind}map is missing: install the package uidmap or shadow-utils")
    return table(joined([(own_id, 1), *ranges]))


def _without(own_id: int, ranges: list[tuple[int, int]]) -> list[tuple[int, int]]:
    """Remove the id that is mapped to root from ranges of (start, size)."""
    parts = []
    for start, size in ranges:
        if start <= own_id < start + size:
            parts += [(start, own_id - start), (own_id + 1, start + size - own_id - 1)]
        else:
            parts.append((start, size))
    return [(start, size) for start, size in parts if size]


def _create(uids: str, gids: str) -> None:
    # The two setuid programs work only outside the new namespace, so their shell is started first.
    command = ["/bin/sh", "-c", _MAP_IDS_SCRIPT, uids, gids]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as mapper:
        kernel.unshare(_NAMESPACES)
        _, stderr = mapper.communicate(f"{os.getpid()}\n")
    if mapper.returncode:
        raise ConfigError(f"cannot map the subordinate ids: {stderr.strip()}")
