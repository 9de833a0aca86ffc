"""The keys of a swarm's node: the key for encrypted values in the swarm's log, and that of the node's certificate.

Owns: one file beside the log. While managers are locked (`swarm update --autolock`), the file is encrypted with
AES-256-GCM and cannot be read without the unlock key, which is never stored unencrypted on this disk.
Does not know: what is encrypted, who may have the unlock key.

All managers share the key for values; a new manager receives it over its first connection. Therefore the key of a
single secret cannot be erased, unlike in a node's own vault (vault.py).
"""

import base64
import binascii
import errno
import hmac
import os
from pathlib import Path
from typing import override

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from engine.aggregates.values.encrypted import EncryptedValue
from engine.lib.entropy import Entropy
from engine.lib.errors import DriverError, ErrorKind

KEY_BYTES = 32
NONCE_BYTES = 12
OWNER = "cluster"
UNLOCK_PREFIX = "SWMKEY-1-"


class NodeKeys(msgspec.Struct, frozen=True, kw_only=True):
    """A node's keys and certificates.

    Attributes:
        values: The key for values in the swarm's log; empty on a worker.
        node: The private key of the node's certificate, PEM.
        roots: The certificates that this node trusts, PEM. The first one signs.
    """

    values: bytes
    node: bytes
    certificate: bytes
    roots: tuple[str, ...]
    retired: tuple[int, ...] = ()
    """The Raft members whose certificates this node refuses."""
    tunnel: bytes = b""
    """See `tunnel_key`; only earlier versions have stored one."""

    @property
    def tunnel_key(self) -> bytes:
        """The private key for encrypted networks. It follows from the node's key, so each renewal replaces it."""
        return self.tunnel or hmac.digest(self.node, b"WireGuard", "sha256")

    @override
    def __repr__(self) -> str:
        return "NodeKeys(***)"


class _File(msgspec.Struct, frozen=True, array_like=True):
    """The stored form. `keys` is an encoded NodeKeys or, if locked, a nonce followed by its ciphertext."""

    locked: bool
    keys: bytes


class KeysLockedError(DriverError):
    """The keys are locked, and the unlock key is missing or wrong."""

    def __init__(self) -> None:
        super().__init__("read the cluster's keys", "the keys are locked", kind=ErrorKind.FORBIDDEN)


class KeyFile:
    """The file `cluster/keys` below the data root. Its methods block."""

    def __init__(self, path: Path, entropy: Entropy) -> None:
        self._path = path
        self._entropy = entropy

    def read(self, unlock_key: bytes = b"") -> NodeKeys:
        """Return the stored keys.

        Raises:
            KeysLockedError: The unlock key is missing or wrong.
            DriverError: The file is missing or damaged.
        """
        try:
            file = msgspec.msgpack.decode(self._path.read_bytes(), type=_File)
            keys = _decrypted(unlock_key, file.keys) if file.locked else file.keys
            return msgspec.msgpack.decode(keys, type=NodeKeys)
        except (OSError, msgspec.MsgspecError, ValueError) as error:
            raise DriverError("read the cluster's keys", f"{self._path} cannot be read: {error}") from error

    def write(self, keys: NodeKeys, unlock_key: bytes = b"") -> None:
        """Replace the file durably. It is encrypted if there is an unlock key.

        Raises:
            DriverError: DISK_FULL or SYSTEM.
        """
        payload = msgspec.msgpack.encode(keys)
        if unlock_key:
            nonce = self._entropy.token(NONCE_BYTES)
            payload = nonce + AESGCM(unlock_key).encrypt(nonce, payload, None)
        try:
            self._path.parent.mkdir(mode=0o700, exist_ok=True)
            _replace(self._path, msgspec.msgpack.encode(_File(bool(unlock_key), payload)))
        except OSError as error:
            fault = ErrorKind.DISK_FULL if error.errno in (errno.ENOSPC, errno.EDQUOT) else ErrorKind.SYSTEM
            raise DriverError("store the cluster's keys", f"{self._path}: {error.strerror}", kind=fault) from error


class ValueCipher:
    """Encrypts and decrypts the values of a cluster's log."""

    def __init__(self, key: bytes, entropy: Entropy) -> None:
        self._cipher = AESGCM(key)
        self._entropy = entropy

    def encrypt(self, value: bytes) -> EncryptedValue:
        nonce = self._entropy.token(NONCE_BYTES)
        return EncryptedValue(owner=OWNER, box=nonce + self._cipher.encrypt(nonce, value, OWNER.encode()))

    def decrypt(self, encrypted: EncryptedValue) -> bytes:
        """Return the plaintext.

        Raises:
            DriverError: The value was encrypted with another key, or was changed.
        """
        try:
            return self._cipher.decrypt(
                encrypted.box[:NONCE_BYTES], encrypted.box[NONCE_BYTES:], encrypted.owner.encode()
            )
        except (InvalidTag, ValueError) as error:
            raise DriverError("open a sealed value", "a sealed value of the cluster's log is damaged") from error


def readable(unlock_key: bytes) -> str:
    """Return an unlock key in the form for users: `SWMKEY-1-...`."""
    return UNLOCK_PREFIX + base64.b64encode(unlock_key).decode().rstrip("=")


def parse_unlock_key(text: str) -> bytes:
    """Return the key in a text of the form `SWMKEY-1-...`.

    Raises:
        ValueError: The text is malformed. The message is Docker's.
    """
    encoded = text.removeprefix(UNLOCK_PREFIX)
    try:
        key = base64.b64decode(encoded + "=" * (-len(encoded) % 4), validate=True)
    except binascii.Error, ValueError:
        key = b""
    if encoded == text or len(key) != KEY_BYTES:
        raise ValueError("invalid key string")
    return key


def _decrypted(unlock_key: bytes, box: bytes) -> bytes:
    if not unlock_key:
        raise KeysLockedError
    try:
        return AESGCM(unlock_key).decrypt(box[:NONCE_BYTES], box[NONCE_BYTES:], None)
    except (InvalidTag, ValueError) as error:
        raise KeysLockedError from error


def _replace(path: Path, data: bytes) -> None:
    """Replace a file atomically."""
    temporary = path.with_name(f"{path.name}.new")
    temporary.unlink(missing_ok=True)
    with os.fdopen(os.open(temporary, os.O_CREAT | os.O_EXCL | os.O_WRONLY | os.O_CLOEXEC, 0o600), "wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
    temporary.replace(path)
    directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)
