"""The file in which the resolver notes the look-ups of one container, and from which the engine reads them.

It outlives both processes. Every entry has a slot of a fixed size, so a look-up costs at most one small write, and the
file is bounded. The engine does not trust the resolver, and skips slots that are not valid.
"""

import contextlib
import os
from typing import Annotated

import msgspec

_SLOT_BYTES = 384
_REFUSED_MAX, _ADDRESSES_MAX = 128, 512
_FILE_BYTES_MAX = (_REFUSED_MAX + 1 + _ADDRESSES_MAX) * _SLOT_BYTES


class Entry(msgspec.Struct, frozen=True, array_like=True):
    """An address that a name has resolved to, or without an address, how often a name was refused.

    The name "" stands for the refused names that have no slot.
    """

    name: Annotated[str, msgspec.Meta(pattern=r"\A[a-z0-9_.*?-]{0,253}\Z")]
    address: Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f:.]{0,45}\Z")]
    refusals: Annotated[int, msgspec.Meta(ge=0, le=1 << 48)]


_ENTRIES = msgspec.json.Decoder(Entry)


def read_entries(fd: int) -> dict[int, Entry]:
    """Return the entries by the number of their slot."""
    content = os.pread(fd, _FILE_BYTES_MAX, 0)
    entries = {}
    for slot, offset in enumerate(range(0, len(content), _SLOT_BYTES)):
        with contextlib.suppress(msgspec.DecodeError, UnicodeDecodeError):
            entries[slot] = _ENTRIES.decode(content[offset : offset + _SLOT_BYTES])
    return entries


class Journal:
    """Continues a file. Takes ownership of the descriptor."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        entries = read_entries(fd)
        self._next_slot = max(entries, default=-1) + 1
        self._refused = {entry.name: (slot, entry.refusals) for slot, entry in entries.items() if not entry.address}
        self._resolved = {entry for entry in entries.values() if entry.address}

    def close(self) -> None:
        os.close(self._fd)

    def note_refusal(self, name: str) -> None:
        if name not in self._refused and len(self._refused) >= _REFUSED_MAX:
            name = ""
        slot, refusals = self._refused.get(name) or (self._new_slot(), 0)
        self._refused[name] = (slot, refusals + 1)
        self._write(slot, Entry(name, "", refusals + 1))

    def note_address(self, name: str, address: str) -> None:
        entry = Entry(name, address, 0)
        if entry not in self._resolved and len(self._resolved) < _ADDRESSES_MAX:
            self._resolved.add(entry)
            self._write(self._new_slot(), entry)

    def _new_slot(self) -> int:
        self._next_slot += 1
        return self._next_slot - 1

    def _write(self, slot: int, entry: Entry) -> None:
        with contextlib.suppress(OSError):  # A full disk must not stop look-ups.
            os.pwrite(self._fd, msgspec.json.encode(entry).ljust(_SLOT_BYTES - 1) + b"\n", slot * _SLOT_BYTES)
