"""A Sigstore instance for tests: a certificate authority (Fulcio) and a transparency log (Rekor 1) on loopback.

It speaks as much of their APIs as `cosign sign` needs, and certifies any identity that a token names.
"""

import hashlib
import http.server
import json
import struct
import threading
import time
from base64 import b64decode, b64encode, urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from cryptography.x509.oid import ExtendedKeyUsageOID, ExtensionOID

_ISSUER = x509.ObjectIdentifier("1.3.6.1.4.1.57264.1.1")
_NAME = x509.Name.from_rfc4514_string("CN=sigstore,O=example.com")
_USAGES = "digital_signature content_commitment key_encipherment data_encipherment key_agreement key_cert_sign crl_sign"


class Sigstore:
    """The keys of an instance.

    Attributes:
        url: Of both services.
        trusted_root: The file with which its signatures are verified.
        log_delay_s: How much later than now the log says that it has received an entry.
    """

    def __init__(self, folder: Path) -> None:
        self.url = ""
        self.log_delay_s = 0
        self._authority_key, self._certificate_log_key, self._log_key = (
            ec.generate_private_key(ec.SECP256R1()) for _ in range(3)
        )
        self._root = (
            _certificate(self._authority_key.public_key(), _NAME, timedelta(days=1))
            .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
            .add_extension(_key_usage("key_cert_sign"), critical=True)
            .sign(self._authority_key, hashes.SHA256())
        )
        folder.mkdir(parents=True, exist_ok=True)
        self.trusted_root = folder / "trusted_root.json"
        self.trusted_root.write_text(json.dumps(self._trusted_root()))

    @staticmethod
    def token(identity: str, issuer: str) -> str:
        """Return an OpenID token for an email address or a URI."""
        claims = {"iss": issuer, "sub": identity, "aud": "sigstore", "exp": int(time.time()) + 600}
        parts = (b'{"alg":"RS256"}', json.dumps(claims).encode(), b"unsigned")
        return ".".join(urlsafe_b64encode(part).decode().rstrip("=") for part in parts)

    def certify(self, token: str, public_key_pem: bytes) -> bytes:
        """Return a certificate that is valid for ten minutes, and its chain, in PEM."""
        claims = json.loads(urlsafe_b64decode(token.split(".")[1] + "=="))
        name_type = x509.UniformResourceIdentifier if "://" in claims["sub"] else x509.RFC822Name
        authority = self._authority_key.public_key()
        builder = (
            _certificate(serialization.load_pem_public_key(public_key_pem), x509.Name([]), timedelta(minutes=10))
            .add_extension(_key_usage("digital_signature"), critical=True)
            .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CODE_SIGNING]), critical=False)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(authority), critical=False)
            .add_extension(x509.SubjectAlternativeName([name_type(claims["sub"])]), critical=True)
            .add_extension(x509.UnrecognizedExtension(_ISSUER, claims["iss"].encode()), critical=False)
        )
        timestamp = self._certificate_timestamp(builder.sign(self._authority_key, hashes.SHA256()))
        certificate = builder.add_extension(timestamp, critical=False).sign(self._authority_key, hashes.SHA256())
        return certificate.public_bytes(Encoding.PEM) + self._root.public_bytes(Encoding.PEM)

    def log(self, proposed: dict[str, Any]) -> dict[str, Any]:
        """Return Rekor's response for an entry, which is the second and last of its tree."""
        if proposed["kind"] == "dsse":
            proposed = {**proposed, "spec": _dsse_spec(proposed["spec"]["proposedContent"])}
        body = _canonical(proposed)
        log_id = _id_of(self._log_key)
        first, leaf = (hashlib.sha256(b"\0" + content).digest() for content in (b"", body))
        root = hashlib.sha256(b"\1" + first + leaf).digest()
        integrated_at = int(time.time()) + self.log_delay_s
        entry = {"body": _base64(body), "integratedTime": integrated_at, "logID": log_id.hex(), "logIndex": 1}
        note = f"rekor - 1\n2\n{_base64(root)}\n"
        checkpoint = f"{note}\n— rekor {_base64(log_id[:4] + _sign(self._log_key, note.encode()))}\n"
        proof = {
            "checkpoint": checkpoint,
            "hashes": [first.hex()],
            "logIndex": 1,
            "rootHash": root.hex(),
            "treeSize": 2,
        }
        promise = _base64(_sign(self._log_key, _canonical(entry)))
        return {leaf.hex(): {**entry, "verification": {"inclusionProof": proof, "signedEntryTimestamp": promise}}}

    def _certificate_timestamp(self, precertificate: x509.Certificate) -> x509.UnrecognizedExtension:
        """Return the extension with a signed certificate timestamp (RFC 6962, 3.2 and 3.3)."""
        now_ms = int(time.time()) * 1000
        tbs = precertificate.tbs_certificate_bytes
        signed = struct.pack("!BBQH", 0, 0, now_ms, 1) + _id_of(self._authority_key) + len(tbs).to_bytes(3) + tbs
        signature = _sign(self._certificate_log_key, signed + b"\0\0")
        header = b"\0" + _id_of(self._certificate_log_key) + struct.pack("!QHBBH", now_ms, 0, 4, 3, len(signature))
        timestamp = header + signature
        timestamps = struct.pack("!HH", len(timestamp) + 2, len(timestamp)) + timestamp
        octet_string = bytes((4, len(timestamps))) + timestamps
        return x509.UnrecognizedExtension(ExtensionOID.PRECERT_SIGNED_CERTIFICATE_TIMESTAMPS, octet_string)

    def _trusted_root(self) -> dict[str, Any]:
        valid = {"start": "2020-01-01T00:00:00Z"}

        def log(key: ec.EllipticCurvePrivateKey) -> dict[str, Any]:
            public_key = {"rawBytes": _base64(_der(key)), "keyDetails": "PKIX_ECDSA_P256_SHA_256", "validFor": valid}
            return {
                "baseUrl": "https://log.example.com",
                "hashAlgorithm": "SHA2_256",
                "publicKey": public_key,
                "logId": {"keyId": _base64(_id_of(key))},
            }

        authority = {
            "subject": {"organization": "example.com", "commonName": "sigstore"},
            "uri": "https://fulcio.example.com",
            "certChain": {"certificates": [{"rawBytes": _base64(self._root.public_bytes(Encoding.DER))}]},
            "validFor": valid,
        }
        return {
            "mediaType": "application/vnd.dev.sigstore.trustedroot+json;version=0.1",
            "tlogs": [log(self._log_key)],
            "certificateAuthorities": [authority],
            "ctlogs": [log(self._certificate_log_key)],
            "timestampAuthorities": [],
        }


@contextmanager
def running_sigstore(folder: Path) -> Iterator[Sigstore]:
    """Serve a new instance during the block, in this thread's network namespace."""
    sigstore = Sigstore(folder)

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            if self.path == "/api/v1/signingCert":
                token = self.headers["Authorization"].removeprefix("Bearer ")
                body = sigstore.certify(token, b64decode(request["publicKey"]["content"]))
            else:
                body = json.dumps(sigstore.log(request)).encode()
            self.send_response(201)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *unused: object) -> None: ...

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        sigstore.url = f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield sigstore
        finally:
            server.shutdown()


def _certificate(public_key: Any, subject: x509.Name, lifetime: timedelta) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    builder = x509.CertificateBuilder(
        _NAME, subject, public_key, x509.random_serial_number(), now - timedelta(minutes=1), now + lifetime
    )
    return builder.add_extension(x509.SubjectKeyIdentifier.from_public_key(public_key), critical=False)


def _key_usage(allowed: str) -> x509.KeyUsage:
    usages = {usage: usage == allowed for usage in _USAGES.split()}
    return x509.KeyUsage(**usages, encipher_only=False, decipher_only=False)


def _dsse_spec(proposed: dict[str, Any]) -> dict[str, Any]:
    envelope = json.loads(proposed["envelope"])
    return {
        "envelopeHash": {"algorithm": "sha256", "value": hashlib.sha256(proposed["envelope"].encode()).hexdigest()},
        "payloadHash": {"algorithm": "sha256", "value": hashlib.sha256(b64decode(envelope["payload"])).hexdigest()},
        "signatures": [{"signature": envelope["signatures"][0]["sig"], "verifier": proposed["verifiers"][0]}],
    }


def _canonical(document: dict[str, Any]) -> bytes:
    return json.dumps(document, sort_keys=True, separators=(",", ":")).encode()


def _sign(key: ec.EllipticCurvePrivateKey, message: bytes) -> bytes:
    return key.sign(message, ec.ECDSA(hashes.SHA256()))


def _der(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)


def _id_of(key: ec.EllipticCurvePrivateKey) -> bytes:
    return hashlib.sha256(_der(key)).digest()


def _base64(data: bytes) -> str:
    return b64encode(data).decode()
