"""Verifies signatures that have a certificate, with the library sigstore. Runs in a worker.

This is the only module that uses private names of that library (tests/architecture/test_adapters.py).
"""

import hashlib
import json
from base64 import b64decode, b64encode
from functools import partial
from pathlib import Path
from typing import Any, override

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from sigstore.errors import Error as SigstoreError
from sigstore.models import Bundle, TransparencyLogEntry, TrustedRoot
from sigstore.verify import Verifier

from engine.drivers.linux.sandbox.protocol import TaskError
from engine.drivers.linux.signatures import formats, retirement
from engine.drivers.linux.signatures.fields import KeylessFields
from engine.drivers.linux.signatures.formats import Fields, InvalidSignatureError, one_line

_CERTIFICATE_ANNOTATION = "dev.sigstore.cosign/certificate"
_LOG_ENTRY_ANNOTATION = "dev.sigstore.cosign/bundle"
_ISSUER = x509.ObjectIdentifier("1.3.6.1.4.1.57264.1.1")
_NO_PROOF = {"logIndex": "0", "treeSize": "1", "rootHash": "", "hashes": [], "checkpoint": {"envelope": ""}}
"""A bundle must have a proof to be parsed. This one is never valid."""


class _PromisedEntry(TransparencyLogEntry):
    """An entry for which the log's signed promise to include it is enough, as it is for `cosign verify --offline`."""

    @override
    def _verify(self, keyring: Any) -> None:
        self._verify_set(keyring)


class _SimpleSigningBundle(Bundle):
    """The parts of a simple signing signature. It has no proof of inclusion, which the library would require."""

    @property
    @override
    def log_entry(self) -> TransparencyLogEntry:
        return _PromisedEntry(super().log_entry._inner)


class _AnyIdentity:
    """A `VerificationPolicy` that leaves the decision to the engine, which gets the identity from `_signer`."""

    def verify(self, cert: x509.Certificate) -> None:
        pass


def verify_keyless(fields: KeylessFields[str]) -> list[Fields | str]:
    """See `SignatureVerifier.verify_keyless`."""
    try:
        verifier = Verifier(trusted_root=TrustedRoot.from_file(fields["trusted_root"]))
        trusted_root = json.loads(Path(fields["trusted_root"]).read_bytes())
    except (OSError, ValueError, IndexError, SigstoreError) as error:
        reason = (error.strerror or "").lower() if isinstance(error, OSError) else one_line(error)
        raise TaskError("system", f"cannot use the trusted root {fields['trusted_root_path']}: {reason}") from error
    return formats.verify_each(fields["signatures"], partial(_verify, verifier, trusted_root))


def _verify(verifier: Verifier, trusted_root: Fields, signature: Fields) -> Fields:
    content = b64decode(signature["content"])
    try:
        if signature["format"] == formats.SIMPLE_SIGNING:
            bundle = _bundle_of(content, signature["annotations"])
            verifier.verify_artifact(content, bundle, _AnyIdentity())
            subject = formats.read_payload(content)
        else:
            if "publicKey" in json.loads(content)["verificationMaterial"]:
                raise InvalidSignatureError("has no certificate")
            bundle = Bundle.from_json(content)
            subject = formats.read_statement(*verifier.verify_dsse(bundle, _AnyIdentity()))
    except SigstoreError as error:
        raise InvalidSignatureError(f"is invalid ({one_line(error)})") from error
    retirement.check(bundle, trusted_root)
    return {"signer": _signer(bundle.signing_certificate), **subject}


def _bundle_of(payload: bytes, annotations: Fields) -> Bundle:
    """Convert a simple signing signature to a bundle. Its chain is left out: only the trusted root's counts."""
    if not annotations.get(_CERTIFICATE_ANNOTATION):
        raise InvalidSignatureError("has no certificate")
    if not annotations.get(_LOG_ENTRY_ANNOTATION):
        raise InvalidSignatureError("has no entry in a transparency log")
    certificate = x509.load_pem_x509_certificate(annotations[_CERTIFICATE_ANNOTATION].encode())
    promise = json.loads(annotations[_LOG_ENTRY_ANNOTATION])
    promised = promise["Payload"]
    entry = {
        "logIndex": str(promised["logIndex"]),
        "logId": {"keyId": _base64(bytes.fromhex(promised["logID"]))},
        "kindVersion": {"kind": "hashedrekord", "version": "0.0.1"},
        "integratedTime": str(promised["integratedTime"]),
        "inclusionPromise": {"signedEntryTimestamp": promise["SignedEntryTimestamp"]},
        "inclusionProof": _NO_PROOF,
        "canonicalizedBody": promised["body"],
    }
    document = {
        "mediaType": Bundle.BundleType.BUNDLE_0_3.value,
        "verificationMaterial": {
            "certificate": {"rawBytes": _base64(certificate.public_bytes(Encoding.DER))},
            "tlogEntries": [entry],
        },
        "messageSignature": {
            "messageDigest": {"algorithm": "SHA2_256", "digest": _base64(hashlib.sha256(payload).digest())},
            "signature": annotations[formats.SIGNATURE_ANNOTATION],
        },
    }
    return _SimpleSigningBundle.from_json(json.dumps(document))


def _signer(certificate: x509.Certificate) -> Fields:
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    identities = names.get_values_for_type(x509.RFC822Name) + names.get_values_for_type(x509.UniformResourceIdentifier)
    if len(identities) != 1:
        raise InvalidSignatureError("has a certificate that is not for exactly one email address or URI")
    issuer = certificate.extensions.get_extension_for_oid(_ISSUER).value.public_bytes().decode()
    return {"identity": identities[0], "issuer": issuer, "authority": certificate.issuer.rfc4514_string()}


def _base64(data: bytes) -> str:
    return b64encode(data).decode()
