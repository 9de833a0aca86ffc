"""The hash chain over the stored events. Pure.

A leaf is SHA-256 over the stored columns of one event. A chain hash is SHA-256 over the previous chain hash, the
positions of a commit and its leaves. Each column is prefixed with its length, so that no byte can move to another
column unnoticed. A leaf does not contain its position, so an event that was moved can be identified by its leaf.
"""

import hashlib
import struct
from collections.abc import Sequence

HASH_BYTES = 32
GENESIS = bytes(HASH_BYTES)
"""The chain hash before the first commit."""

_LEAF = struct.Struct(">QII")
_SPAN = struct.Struct(">QQ")

CREATE_TABLE = "CREATE TABLE IF NOT EXISTS chain (first INTEGER PRIMARY KEY, last INTEGER, leaves BLOB, seal BLOB)"
"""One row per commit. `seal` is its chain hash."""


def leaf(stream: bytes, version: int, topic: bytes, state: bytes) -> bytes:
    """Return the hash of one stored event."""
    return hashlib.sha256(_LEAF.pack(version, len(stream), len(topic)) + stream + topic + state).digest()


def next_hash(previous: bytes, first: int, last: int, leaves: bytes) -> bytes:
    """Return the chain hash after a commit: positions first..last, with their concatenated leaves."""
    return hashlib.sha256(previous + _SPAN.pack(first, last) + leaves).digest()


def split_leaves(leaves: bytes) -> Sequence[bytes]:
    return [leaves[start : start + HASH_BYTES] for start in range(0, len(leaves), HASH_BYTES)]
