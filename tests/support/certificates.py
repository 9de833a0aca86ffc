"""Certificates for tests: an authority, certificates for servers and clients, and signed registry tokens."""

import base64
import datetime
import ipaddress
import json
import secrets
import time
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import padding, rsa
from cryptography.x509.oid import NameOID


class Authority:
    """A certificate authority with its files in a folder. `crt` is its own certificate, signed by `parent`."""

    def __init__(self, directory: Path, name: str = "authority", parent: Authority | None = None) -> None:
        self._directory = directory
        directory.mkdir(parents=True, exist_ok=True)
        self._key = rsa.generate_private_key(public_exponent=65537, key_size=2048)
        self._name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
        self._certificate = (parent or self)._signed(self._name, self._key.public_key(), None, ca=True)
        self.crt = directory / f"{name}.crt"
        self.crt.write_bytes(self._certificate.public_bytes(serialization.Encoding.PEM))

    def issue(self, name: str, address: str = "", *, host_name: str = "", days_left: float = 1) -> tuple[Path, Path]:
        """Return (certificate, key) for a client, or for a server at an address, which may have a name too."""
        key = rsa.generate_private_key(public_exponent=65537, key_size=2048)
        subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
        certificate = self._signed(subject, key.public_key(), address or None, host_name, ca=False, days_left=days_left)
        crt, pem = self._directory / f"{name}.cert", self._directory / f"{name}.key"
        crt.write_bytes(certificate.public_bytes(serialization.Encoding.PEM))
        kinds = serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        pem.write_bytes(key.private_bytes(*kinds))
        return crt, pem

    def token(self, issuer: str, audience: str, user: str, scopes: list[str]) -> str:
        """Return a distribution bearer token (spec/auth/jwt.md) with the requested scopes."""
        access = []
        for scope in scopes:
            kind, name, actions = scope.split(":")
            access.append({"type": kind, "name": name, "actions": actions.split(",")})
        now = int(time.time())
        chain = [base64.b64encode(self._certificate.public_bytes(serialization.Encoding.DER)).decode()]
        claims = {
            "iss": issuer, "sub": user, "aud": audience, "exp": now + 300, "nbf": now - 10, "iat": now - 10,
            "jti": secrets.token_hex(8), "access": access,
        }  # fmt: skip
        parts = [_encoded(json.dumps(part).encode()) for part in ({"typ": "JWT", "alg": "RS256", "x5c": chain}, claims)]
        signature = self._key.sign(".".join(parts).encode(), padding.PKCS1v15(), hashes.SHA256())
        return ".".join([*parts, _encoded(signature)])

    def _signed(
        self,
        subject: x509.Name,
        key: rsa.RSAPublicKey,
        address: str | None,
        host_name: str = "",
        *,
        ca: bool,
        days_left: float = 1,
    ) -> x509.Certificate:
        now = datetime.datetime.now(datetime.UTC)
        builder = (
            x509.CertificateBuilder().subject_name(subject).issuer_name(self._name).public_key(key)
            .serial_number(x509.random_serial_number())
            .not_valid_before(now - datetime.timedelta(1)).not_valid_after(now + datetime.timedelta(days_left))
            .add_extension(x509.BasicConstraints(ca=ca, path_length=None), critical=True)
        )  # fmt: skip
        if address is not None:
            names: list[x509.GeneralName] = [x509.IPAddress(ipaddress.ip_address(address))]
            if host_name:
                names.append(x509.DNSName(host_name))
            builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
        return builder.sign(self._key, hashes.SHA256())


def _encoded(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()
