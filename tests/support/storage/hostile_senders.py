"""A client that sends a build context with any entries."""

import os
import stat
from collections.abc import Iterable

import trio

from engine.drivers.linux.storage.tree import packets
from engine.drivers.linux.storage.tree.packets import Entry


class Sender:
    """A client that sends the given messages and reads the requests."""

    def __init__(self, messages: Iterable[bytes]) -> None:
        self._messages = list(messages)

    async def receive(self) -> bytes:
        await trio.lowlevel.checkpoint()
        return self._messages.pop(0) if self._messages else b""

    async def send(self, data: bytes) -> None:
        await trio.lowlevel.checkpoint()


def entry(path: str, mode: int = stat.S_IFREG | 0o644, link: str = "", **fields: object) -> bytes:
    built = Entry()
    built.path, built.mode, built.link = os.fsencode(path), mode, os.fsencode(link)
    built.mtime_ns = 1  # Files whose time is a whole second are requested each time.
    for name, value in fields.items():
        setattr(built, name, value)
    return packets.framed(packets.STAT, entry=packets.encoded(built))


LINK, FOLDER = stat.S_IFLNK | 0o777, stat.S_IFDIR | 0o755
