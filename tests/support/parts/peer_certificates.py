"""Unusual certificates of a swarm's peers."""

import datetime

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from engine.raft.peers import certificates

NOW = datetime.datetime(2026, 1, 1, tzinfo=datetime.UTC)
IS_CA = x509.BasicConstraints(ca=True, path_length=None)


def brought(*extensions, key=None, issuer: str = "own", now=NOW, begins_in_days: int = -1) -> certificates.Root:
    """A root that another tool has made."""
    key, day = key or ec.generate_private_key(ec.SECP256R1()), datetime.timedelta(days=1)
    names = (x509.Name.from_rfc4514_string(f"CN={name}") for name in (issuer, "own"))
    builder = x509.CertificateBuilder(*names, key.public_key(), 1, now + begins_in_days * day, now + 900 * day)
    for extension in extensions:
        builder = builder.add_extension(extension, critical=not isinstance(extension, x509.SubjectKeyIdentifier))
    pem = builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)
    return certificates.root_of(pem.decode(), certificates._pem(key).decode(), now)


def der(tag: int, *parts: bytes) -> bytes:
    data = b"".join(parts)
    size = len(data).to_bytes(1 + (len(data) > 255), "big")
    return bytes((tag,)) + (bytes((0x80 + len(size),)) if len(data) > 127 else b"") + size + data


ECDSA, NO_NAME = der(0x30, der(6, bytes.fromhex("2a8648ce3d040302"))), der(0x30)
