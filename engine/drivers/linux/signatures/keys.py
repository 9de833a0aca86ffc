"""Verifies signatures that were made with a key. Runs in a worker."""

import json
from base64 import b64decode
from collections.abc import Mapping
from contextlib import suppress
from functools import partial

from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.hazmat.primitives.serialization import load_der_public_key

from engine.drivers.linux.sandbox.protocol import TaskError
from engine.drivers.linux.signatures import formats
from engine.drivers.linux.signatures.fields import KeysFields
from engine.drivers.linux.signatures.formats import Fields, InvalidSignatureError

PublicKey = ec.EllipticCurvePublicKey | rsa.RSAPublicKey
"""Not Ed25519: cosign 3 signs with its prehashed variant, which cryptography does not have."""
_CURVE_HASHES = {384: hashes.SHA384(), 521: hashes.SHA512()}
"""cosign 3 uses these for the larger curves. cosign 2 always uses SHA-256."""


def verify_with_keys(fields: KeysFields) -> list[Fields | str]:
    """See `SignatureVerifier.verify_with_keys`."""
    keys = {key["id"]: _load(key) for key in fields["keys"]}
    return formats.verify_each(fields["signatures"], partial(_verify, keys))


def _load(key: Fields) -> PublicKey:
    with suppress(ValueError, UnsupportedAlgorithm):
        loaded = load_der_public_key(b64decode(key["der"]))
        if isinstance(loaded, PublicKey):
            return loaded
    raise TaskError("system", f"{key['path']} is not an ECDSA or RSA public key")


def _verify(keys: Mapping[str, PublicKey], signature: Fields) -> Fields:
    content = b64decode(signature["content"])
    if signature["format"] == formats.SIMPLE_SIGNING:
        signer = _signer(keys, b64decode(signature["annotations"][formats.SIGNATURE_ANNOTATION]), content)
        return {"signer": signer, **formats.read_payload(content)}
    envelope = json.loads(content)["dsseEnvelope"]
    payload_type = envelope["payloadType"].encode()
    payload = b64decode(envelope["payload"])
    (envelope_signature,) = envelope["signatures"]
    # DSSE's pre-authentication encoding.
    message = b"DSSEv1 %d %b %d %b" % (len(payload_type), payload_type, len(payload), payload)
    signer = _signer(keys, b64decode(envelope_signature["sig"]), message)
    return {"signer": signer, **formats.read_statement(envelope["payloadType"], payload)}


def _signer(keys: Mapping[str, PublicKey], signature: bytes, message: bytes) -> Fields:
    for key_id, key in keys.items():
        if _is_valid(key, signature, message):
            return {"key_id": key_id}
    raise InvalidSignatureError("was not made with a trusted key")


def _is_valid(key: PublicKey, signature: bytes, message: bytes) -> bool:
    if isinstance(key, rsa.RSAPublicKey):
        checks = [partial(key.verify, signature, message, padding.PKCS1v15(), hashes.SHA256())]
    else:
        algorithms = filter(None, (hashes.SHA256(), _CURVE_HASHES.get(key.key_size)))
        checks = [partial(key.verify, signature, message, ec.ECDSA(algorithm)) for algorithm in algorithms]
    for check in checks:
        with suppress(InvalidSignature):
            check()
            return True
    return False
