"""Landlock, the sandbox's second fence: it holds even if a descriptor or a mount of the host has slipped in.

Source: Linux Documentation/userspace-api/landlock.rst.
"""

import os
import stat
import struct

from .. import kernel

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence

    from .plans import Mount

_CREATE_RULESET, _ADD_RULE, _RESTRICT_SELF = 444, 445, 446
_ASK_VERSION = 1
_RULE_PATH_BENEATH, _RULE_NET_PORT = 1, 2

_EXECUTE, _WRITE_FILE, _READ_FILE, _READ_DIR, _TRUNCATE, _IOCTL_DEV = 1, 1 << 1, 1 << 2, 1 << 3, 1 << 14, 1 << 15
_FILE_RIGHTS = _EXECUTE | _WRITE_FILE | _READ_FILE | _TRUNCATE | _IOCTL_DEV
_RIGHTS_BY_VERSION = {2: (1 << 14) - 1, 3: (1 << 15) - 1, 4: (1 << 15) - 1, 5: (1 << 16) - 1}
"""Version 1 is not used, because it refuses every link or rename into another directory."""
_BIND_TCP, _CONNECT_TCP = 1, 2
_ABSTRACT_SOCKETS_AND_SIGNALS = 3


def version() -> int:
    """Return the kernel's version of Landlock; 0 if it has none."""
    try:
        return _syscall(_CREATE_RULESET, None, 0, _ASK_VERSION)
    except OSError:
        return 0


def restrict(mounts: Sequence[Mount], *, has_network: bool, tcp_ports: Sequence[int] = ()) -> None:
    """Allow this thread and its children only the targets of `mounts`. Does nothing if the kernel lacks Landlock."""
    supported = version()
    if supported < 2:
        return
    all_rights = _RIGHTS_BY_VERSION[min(supported, 5)]
    network_rights = (_BIND_TCP if has_network and not tcp_ports else _BIND_TCP | _CONNECT_TCP) if supported >= 4 else 0
    scopes = _ABSTRACT_SOCKETS_AND_SIGNALS if supported >= 6 else 0
    attributes = struct.pack("3Q", all_rights, network_rights, scopes)
    ruleset = _syscall(_CREATE_RULESET, attributes, len(attributes), 0)
    try:
        for mount in mounts:
            rights = all_rights & ~_EXECUTE if mount.get("writable") else _READ_FILE | _READ_DIR
            _allow(ruleset, mount["target"], rights | (_EXECUTE if mount.get("executable") else 0))
        for port in tcp_ports if network_rights else ():
            _syscall(_ADD_RULE, ruleset, _RULE_NET_PORT, struct.pack("2Q", _CONNECT_TCP, port), 0)
        _syscall(_RESTRICT_SELF, ruleset, 0)
    finally:
        os.close(ruleset)


def _allow(ruleset: int, path: str, rights: int) -> None:
    try:
        fd = os.open(path, os.O_PATH | os.O_CLOEXEC)
    except FileNotFoundError:
        return  # an optional tree
    try:
        if not stat.S_ISDIR(os.fstat(fd).st_mode):
            rights &= _FILE_RIGHTS
        _syscall(_ADD_RULE, ruleset, _RULE_PATH_BENEATH, struct.pack("=Qi", rights, fd), 0)
    finally:
        os.close(fd)


def _syscall(number: int, *arguments: int | bytes | None) -> int:
    try:
        return kernel.syscall(number, *arguments)
    except OSError as error:
        raise OSError(error.errno, f"landlock: {error.strerror}") from None
