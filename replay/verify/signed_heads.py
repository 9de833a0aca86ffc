"""Signed heads: a line with the log's last position, its chain hash (the *seal*), and an ed25519 signature.

A head that is stored elsewhere exposes any later change to the events up to its position: `replay verify --head`
compares the log with it. The format is:

    ishmael-head:1:POSITION:SEAL:TIME_NS:PUBLIC_KEY:SIGNATURE        numbers decimal, the rest hexadecimal
"""

import os
from pathlib import Path

import msgspec
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from engine.lib.gocompat import regexp

_SIGNED_LINE = regexp.compile(r"(ishmael-head:1:(\d+):([0-9a-f]{64}):(\d+):([0-9a-f]{64})):([0-9a-f]{128})")
_UNSIGNED_LINE = regexp.compile(r"(\d+):([0-9a-f]{64})")


class HeadError(ValueError):
    """A head (a saved log position with its hash) or a signing key is invalid, or the wrong key signed the head."""


class Head(msgspec.Struct, frozen=True, kw_only=True):
    """A log's last position and chain hash at some time. If it is stored elsewhere, it exposes later tampering.

    Attributes:
        seal: The chain hash, in hexadecimal.
        signer: The public key in hexadecimal; "" for an unsigned head.
    """

    position: int
    seal: str
    time_ns: int = 0
    signer: str = ""


def sign(head: Head, key: Ed25519PrivateKey) -> str:
    """Sign a log's position and chain hash, and return them as the line that `replay head` prints."""
    text = f"ishmael-head:1:{head.position}:{head.seal}:{head.time_ns}:{public_of(key)}"
    return f"{text}:{key.sign(text.encode()).hex()}"


def read(text: str, signer: str = "") -> Head:
    """Parse a saved log position with its chain hash: a signed line from `replay head`, or `POSITION:HASH`.

    Args:
        text: The line.
        signer: The public key that must have signed the line. With "", any signer and unsigned lines are accepted.

    Raises:
        HeadError: The line or its signature is invalid, or another key has signed it.
    """
    text = text.strip()
    unsigned = _UNSIGNED_LINE.fullmatch(text)
    if unsigned is not None and not signer:
        return Head(position=int(unsigned[1]), seal=unsigned[2])
    match = _SIGNED_LINE.fullmatch(text)
    if match is None:
        raise HeadError(f"{text[:80]!r} is not a {'signed ' if unsigned else ''}head")

    try:
        Ed25519PublicKey.from_public_bytes(bytes.fromhex(match[5])).verify(bytes.fromhex(match[6]), match[1].encode())
    except InvalidSignature as error:
        raise HeadError(f"the signature of the head at {match[2]} is invalid: the line was changed") from error
    if signer and match[5] != signer.lower():
        raise HeadError(f"the head at {match[2]} is signed by {match[5]}, not by {signer}")
    return Head(position=int(match[2]), seal=match[3], time_ns=int(match[4]), signer=match[5])


def read_all(value: str, signer: str = "") -> list[Head]:
    """Parse the value of `--head`: one line from `replay head`, or the path of a file of such lines.

    A line may also be an unsigned `POSITION:HASH`. Empty lines, and those that begin with `#`, are ignored.

    Raises:
        HeadError: A head is invalid, or the file has none.
        OSError: The file cannot be read.
    """
    if _SIGNED_LINE.fullmatch(value.strip()) or _UNSIGNED_LINE.fullmatch(value.strip()):
        return [read(value, signer)]
    lines = [line.strip() for line in Path(value).read_text().splitlines()]
    heads = [read(line, signer) for line in lines if line and not line.startswith("#")]
    if not heads:
        raise HeadError(f"there is no head in {value}")
    return heads


def new_key(path: Path) -> Ed25519PrivateKey:
    """Create an ed25519 signing key, and write it to a new file with mode 0600 (PKCS #8, PEM).

    Raises:
        OSError: The file exists, or cannot be written.
    """

    key = Ed25519PrivateKey.generate()
    data = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    with os.fdopen(os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY | os.O_CLOEXEC, 0o600), "wb") as file:
        file.write(data)
    return key


def load_key(path: Path) -> Ed25519PrivateKey:
    """Read a private key.

    Raises:
        HeadError: The file has no ed25519 key.
        OSError: It cannot be read.
    """

    try:
        key = serialization.load_pem_private_key(path.read_bytes(), password=None)
    except (ValueError, TypeError) as error:
        raise HeadError(f"{path} is not a private key: {error}") from error
    if not isinstance(key, Ed25519PrivateKey):
        raise HeadError(f"{path} is not an ed25519 key")
    return key


def public_of(key: Ed25519PrivateKey) -> str:
    return key.public_key().public_bytes_raw().hex()
