"""The key `sockets` of daemon.json: further unix sockets with few rights. See docs/guides/sockets.md."""

import os
from typing import Annotated

import msgspec

from engine.lib.gocompat import regexp

READ_ONLY = "read-only"
"""In `allow` and `deny`, this stands for all actions that only read and show no output of programs."""
SOCKETS_MAX = 16
"""The supervisor takes them in one message."""


class SocketConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An entry of `sockets`.

    Attributes:
        allow: Shell patterns of actions, or `read-only`.
        deny: Shell patterns of actions to refuse, or `read-only`. They take precedence over `allow`.
        group: The socket file's group, by name or number; None for the group of the API's socket.
        mode: The socket file's mode, in octal.
    """

    path: str
    allow: tuple[str, ...] = (READ_ONLY,)
    deny: tuple[str, ...] = ()
    group: str | None = None
    mode: str = "0660"

    def __post_init__(self) -> None:
        if not self.path.startswith("/") or "\0" in self.path or self.path != os.path.normpath(self.path):
            raise ValueError(f"the path of a socket must be absolute and normalized: {self.path}")
        if not regexp.fullmatch(r"0?[0-7]{3}", self.mode):
            raise ValueError(f'the mode of a socket must be octal, such as "0660": {self.mode}')


def read(source: object) -> tuple[SocketConfig, ...]:
    """Convert the value from daemon.json. Raises msgspec.ValidationError or ValueError."""
    sockets: tuple[SocketConfig, ...] = msgspec.convert(
        source, Annotated[tuple[SocketConfig, ...], msgspec.Meta(max_length=SOCKETS_MAX)]
    )
    if len({socket.path for socket in sockets}) < len(sockets):
        raise ValueError("two sockets have the same path")
    return sockets
