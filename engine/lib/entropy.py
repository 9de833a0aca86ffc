"""Randomness as a dependency: ids, keys, nonces, random numbers.

The pure core generates no ids: they arrive in commands.
"""

import secrets
from typing import Protocol

ID_BYTES = 32


class Entropy(Protocol):
    """A source of randomness. Suitable for keys, unless the implementation says otherwise."""

    def hex_id(self) -> str:
        """Return an id of 64 lower-case hexadecimal digits.

        Its short form is never all decimal digits, because Docker would read it as a number (moby pkg/stringid).
        """
        ...

    def token(self, size: int) -> bytes:
        """Return `size` random bytes."""
        ...

    def below(self, bound: int) -> int:
        """Return a uniformly distributed number from 0 to `bound - 1`."""
        ...


class SystemEntropy:
    """The kernel's generator."""

    def hex_id(self) -> str:
        while True:
            identifier = secrets.token_hex(ID_BYTES)
            if not identifier[:12].isdecimal():
                return identifier

    def token(self, size: int) -> bytes:
        return secrets.token_bytes(size)

    def below(self, bound: int) -> int:
        return secrets.randbelow(bound)
