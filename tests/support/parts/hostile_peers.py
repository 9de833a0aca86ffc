"""Peers that try to keep a node's event loop busy."""

import hmac
import ssl
import time
from pathlib import Path

import trio
import trio.testing
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from engine.aggregates.values.swarm.cluster import Role
from tests.support.parts.peer_certificates import ECDSA, NO_NAME, der
from tests.support.parts.peer_server import keys_of

KEY_UPDATE = b"\x18\0\0\1\0\x16"
"""The message, and the type of its record (RFC 8446, 4.6.3 and 5.2)."""


class LongestStep(trio.abc.Instrument):
    """Measures the processor's time, so a busy machine changes nothing."""

    longest_s = began = 0.0

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        self.began = time.thread_time()

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        self.longest_s = max(self.longest_s, time.thread_time() - (self.began or time.thread_time()))


def key_updates(secret: bytes, count: int) -> bytes:
    """Return records of TLS_AES_256_GCM_SHA384, each of which announces the next key."""

    def derived(label: bytes, size: int) -> bytes:
        return hmac.digest(secret, bytes((0, size, 6 + len(label))) + b"tls13 " + label + b"\0\1", "sha384")[:size]

    head, records = b"\x17\3\3\0" + bytes((len(KEY_UPDATE) + 16,)), []
    for _ in range(count):
        records.append(head + AESGCM(derived(b"key", 32)).encrypt(derived(b"iv", 12), KEY_UPDATE, head))
        secret = derived(b"traffic upd", 48)
    return b"".join(records)


def slow_certificate() -> str:
    """Its key is a compressed point on a curve of its own. Square roots modulo k * 2**640 + 1 are slow."""

    def integer(value: int) -> bytes:
        return der(2, value.to_bytes(value.bit_length() // 8 + 1))

    prime = next(p for k in range(1025, 9999, 2) if pow(3, (p := k * 2**640 + 1) - 1, p) == 1)
    x = next(x for x in range(2, 99) if pow(x**3 + x + 1, prime // 2, prime) == 1)
    point, unit = b"\2" + x.to_bytes((prime.bit_length() + 7) // 8), der(4, b"\1")
    field = der(0x30, der(6, bytes.fromhex("2a8648ce3d0101")), integer(prime))
    curve = der(0x30, integer(1), field, der(0x30, unit, unit), der(4, point), integer(prime), integer(1))
    key = der(0x30, der(0x30, der(6, bytes.fromhex("2a8648ce3d0201")), curve), der(3, b"\0", point))
    times = der(0x30, 2 * der(0x17, b"260101000000Z"))
    signed = der(0x30, integer(1), ECDSA, NO_NAME, times, NO_NAME, key)
    return ssl.DER_cert_to_PEM_cert(der(0x30, signed, ECDSA, der(3, b"\0")))


def showing(folder: Path, chain: str, protocol: ssl._SSLMethod) -> ssl.SSLContext:
    keys, context = keys_of(Role.WORKER), ssl.SSLContext(protocol)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    (folder / "chain").write_bytes(keys.key + keys.certificate + chain.encode())
    context.load_cert_chain(folder / "chain")
    return context
