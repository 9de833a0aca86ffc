"""Hands signatures to workers, so that the engine neither parses them nor imports the libraries for them."""

import base64
import hashlib
import importlib.util
import os
from collections.abc import Sequence

import msgspec
import trio

from engine.drivers.interfaces.signatures import Statement, UnverifiedSignature
from engine.drivers.linux.sandbox.launcher import Call, Launcher, Task
from engine.drivers.linux.sandbox.policy import FILE_CALLS, Policy
from engine.drivers.linux.sandbox.trees import Bind
from engine.drivers.linux.signatures.fields import KeylessFields, KeysFields
from engine.lib.errors import DriverError, ErrorKind
from engine.lib.gocompat import regexp

_PACKAGE = "engine.drivers.linux.signatures"
_LATE_IMPORTS = ("cryptography.hazmat.backends.openssl", "encodings.utf_16_be")
"""The libraries import these at their first use."""
_Results = list[Statement | str]
VERIFY_WITH_KEYS = Task(f"{_PACKAGE}.keys:verify_with_keys", KeysFields, _Results, Policy(), _LATE_IMPORTS)
VERIFY_KEYLESS = Task(
    f"{_PACKAGE}.keyless:verify_keyless", KeylessFields[Bind], _Results, Policy(syscalls=FILE_CALLS), _LATE_IMPORTS
)
_PUBLIC_KEY = regexp.compile(r"-----BEGIN PUBLIC KEY-----([A-Za-z0-9+/=\s]+)-----END PUBLIC KEY-----")
_KEY_FILE_BYTES_MAX = 1 << 16
_PARALLEL_MAX = 4


class SandboxedVerifier:
    """Implements `SignatureVerifier`."""

    def __init__(self, launcher: Launcher) -> None:
        self._launcher = launcher
        self._threads = trio.CapacityLimiter(_PARALLEL_MAX)
        self._workers = trio.CapacityLimiter(_PARALLEL_MAX)

    async def key_id(self, path: str) -> str:
        return _id_of(await self._key(path))

    async def verify_with_keys(
        self, signatures: Sequence[UnverifiedSignature], key_paths: Sequence[str]
    ) -> Sequence[Statement | str]:
        keys = []
        for path in key_paths:
            der = await self._key(path)
            keys.append({"path": path, "id": _id_of(der), "der": base64.b64encode(der).decode()})
        return await self._run(VERIFY_WITH_KEYS(signatures=msgspec.to_builtins(list(signatures)), keys=keys))

    async def verify_keyless(
        self, signatures: Sequence[UnverifiedSignature], trusted_root_path: str
    ) -> Sequence[Statement | str]:
        if importlib.util.find_spec("sigstore") is None:
            message = "keyless signatures need the Python package sigstore: pip install 'ishmael[sigstore]'"
            raise DriverError("verify", message, kind=ErrorKind.NOT_IMPLEMENTED)
        source = await trio.to_thread.run_sync(os.path.realpath, trusted_root_path, limiter=self._threads)
        call = VERIFY_KEYLESS(
            signatures=msgspec.to_builtins(list(signatures)),
            trusted_root=Bind(source, optional=True),
            trusted_root_path=trusted_root_path,
        )
        return await self._run(call)

    async def _key(self, path: str) -> bytes:
        return await trio.to_thread.run_sync(_read_key, path, limiter=self._threads, abandon_on_cancel=True)

    async def _run(self, call: Call[_Results]) -> _Results:
        async with self._workers:
            return await self._launcher.run(call)


def _read_key(path: str) -> bytes:
    """Return the DER of the one public key in a PEM file. Raises DriverError."""
    try:
        with open(path, encoding="ascii") as file:
            blocks = [match[1] for match in _PUBLIC_KEY.finditer(file.read(_KEY_FILE_BYTES_MAX))]
        (block,) = blocks
        return base64.b64decode(block)
    except OSError as error:
        raise DriverError("verify", f"cannot read the key {path}: {(error.strerror or '').lower()}") from error
    except ValueError as error:
        raise DriverError("verify", f"{path} must contain exactly one public key in PEM format") from error


def _id_of(der: bytes) -> str:
    return f"sha256:{hashlib.sha256(der).hexdigest()}"
