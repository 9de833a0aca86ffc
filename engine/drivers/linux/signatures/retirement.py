"""Refuses signatures that a certificate authority or a transparency log has served after its retirement.

A trusted root keeps old keys, so that old signatures stay valid, and says until when each was in use (`validFor`). The
library sigstore does not compare that with the time of a signature. Runs in a worker.

Source: sigstore/protobuf-specs protos/sigstore_trustroot.proto.
"""

import json
from base64 import b64decode
from datetime import UTC, datetime

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from sigstore.models import Bundle

from engine.drivers.linux.signatures.formats import Fields, InvalidSignatureError


def check(bundle: Bundle, trusted_root: Fields) -> None:
    """Raise InvalidSignatureError unless the services of a verified bundle were in use when it was signed."""
    (entry,) = json.loads(bundle.to_json())["verificationMaterial"]["tlogEntries"]
    # The library has verified at least one of these times, but does not say which. The latest is the strictest.
    times = [datetime.fromtimestamp(int(entry.get("integratedTime") or 0), UTC)]
    if timestamps := bundle.verification_material.timestamp_verification_data:
        times += (response.tst_info.gen_time for response in timestamps.rfc3161_timestamps)
    signed_at = max(times)
    if not any(
        _was_in_use(authority, signed_at) and _has_issued(authority, bundle.signing_certificate)
        for authority in trusted_root["certificateAuthorities"]
    ):
        raise InvalidSignatureError("has a certificate of an authority that had already been retired")
    log_id = b64decode(entry["logId"]["keyId"])
    if not any(
        _was_in_use(log["publicKey"], signed_at) and b64decode(log["logId"]["keyId"]) == log_id
        for log in trusted_root["tlogs"]
    ):
        raise InvalidSignatureError("is in a transparency log that is unknown, or had already been retired")


def _was_in_use(service: Fields, at: datetime) -> bool:
    end = (service.get("validFor") or {}).get("end")
    return not end or at <= datetime.fromisoformat(end)


def _has_issued(authority: Fields, certificate: x509.Certificate) -> bool:
    for encoded in authority["certChain"]["certificates"]:
        try:
            certificate.verify_directly_issued_by(x509.load_der_x509_certificate(b64decode(encoded["rawBytes"])))
        except ValueError, TypeError, InvalidSignature:
            continue
        return True
    return False
