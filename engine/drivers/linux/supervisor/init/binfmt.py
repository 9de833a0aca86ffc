"""Gives a sandbox its own binfmt_misc, with copies of the host's handlers (Linux 6.7).

A user namespace uses the host's handlers until it first mounts binfmt_misc. From then on it has only its own, and the
kernel drops those with their last mount. So an emulator that a container inside the sandbox installs would vanish with
that container, and the host's emulators with it. The sandbox therefore has a mount for as long as it runs.
"""

import errno
import os

from .. import kernel
from .rootfs import attach, fd_path

MOUNTPOINT = b"/proc/sys/fs/binfmt_misc"
SEPARATOR = b"\x01"
"""The first byte of a rule separates its fields. The usual colon may be part of a name or a path."""


def host_rules() -> list[bytes] | None:
    """Return the rules that register the host's enabled handlers, oldest first; None if they cannot be read."""
    # In a guest such as LXC's, a mount would take the handlers that it inherits from the whole guest.
    tree = -1 if kernel.UNPRIVILEGED else _mount()
    if tree < 0:
        return None
    rules = []
    try:
        names = os.listdir(fd_path(tree)) if _read(tree, b"status") else []
        for name in reversed(names):
            if name in (b"register", b"status") or not (handler := _read(tree, name)):
                continue
            if b"extension" in handler:
                match = (b"E", b"", handler[b"extension"][1:], b"")
            else:
                match = (b"M", handler[b"offset"], _escaped(handler[b"magic"]), _escaped(handler.get(b"mask", b"")))
            rules.append(SEPARATOR.join((b"", name, *match, handler[b"interpreter"], handler[b"flags:"])))
    finally:
        os.close(tree)
    return rules


def create(rules: list[bytes]) -> int:
    """Return a detached binfmt_misc of this user namespace with these rules; -1 if it has to use the host's.

    The kernel opens the interpreters with the flag F now, so the host's files must still be visible. That is checked
    first, because a mount hides the host's handlers for good. For example, the host has no path to an emulator that a
    container has installed, and this process cannot enter the private folder of a user.
    """
    for *_, interpreter, flags in (rule.split(SEPARATOR) for rule in rules):
        if b"F" in flags and not (os.path.isfile(interpreter) and os.access(interpreter, os.X_OK)):
            return -1
    tree = _mount()
    for rule in rules if tree >= 0 else ():
        try:
            with open(fd_path(tree) + b"/register", "wb", buffering=0) as register:
                register.write(rule)
        except OSError as error:
            name = os.fsdecode(rule.split(SEPARATOR)[1])
            raise OSError(error.errno, error.strerror, f"copy the host's binfmt_misc handler {name}") from error
    return tree


def keep_mounted(tree: int) -> None:
    """Attach the result of `create` in the container's /proc."""
    if tree >= 0:
        attach(tree, MOUNTPOINT)
        os.close(tree)


def _mount() -> int:
    try:
        return kernel.make_filesystem(b"binfmt_misc", [(b"source", b"binfmt_misc")])
    except OSError as error:
        if error.errno in (errno.ENODEV, errno.EPERM):
            return -1
        raise


def _read(tree: int, name: bytes) -> dict[bytes, bytes]:
    """Return the lines of a file by their first words; nothing if it says "disabled", or was removed meanwhile."""
    try:
        with open(fd_path(tree) + b"/" + name, "rb") as file:
            fields = {key: value for key, _, value in (line.partition(b" ") for line in file.read().splitlines())}
    except FileNotFoundError:
        return {}
    return fields if b"enabled" in fields else {}


def _escaped(digits: bytes) -> bytes:
    return b"".join(b"\\x" + digits[start : start + 2] for start in range(0, len(digits), 2))
