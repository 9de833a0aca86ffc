"""A secret in the log: ciphertext whose key is stored outside the log.

Encryption and decryption are in engine/eventlog/vault.py. A decider sees only ciphertext, so it cannot leak the secret.
Erasing an owner's key makes all its values unreadable, and the log's hash chain, which covers the ciphertext, stays
valid.
"""

from collections.abc import Callable

import msgspec

PLACEHOLDER = "<sealed>"
"""Stands for a secret in the readable copy of a setting, whose real value is stored beside it, encrypted."""


class EncryptedValue(msgspec.Struct, frozen=True, kw_only=True):
    """A value encrypted with AES-256-GCM.

    Attributes:
        owner: The event stream whose key encrypts the value, such as `container:<id>`, or `cluster` for a value in a
            swarm's log. This text is also GCM's associated data.
        box: The nonce of 12 bytes, then the ciphertext with its tag.
    """

    owner: str
    box: bytes


Decrypt = Callable[[EncryptedValue], bytes | None]
"""Returns a value in the clear. If its key is gone, it raises an error, or returns None to keep the placeholders."""
