"""Reads what cosign signs: a simple signing payload, or an in-toto statement in a DSSE envelope.

Sources: sigstore/cosign specs/SIGNATURE_SPEC.md and BUNDLE_SPEC.md.
"""

import json
from collections.abc import Callable, Iterable, Mapping
from typing import Any

SIMPLE_SIGNING = "simplesigning-v1"
SIGNATURE_ANNOTATION = "dev.cosignproject.cosign/signature"
_PAYLOAD_TYPE = "cosign container image signature"
_IN_TOTO = "application/vnd.in-toto+json"
_SIGNATURE_PREDICATE = "https://sigstore.dev/cosign/sign/v1"
_TEXT_LENGTH_MAX = 1000

Fields = Mapping[str, Any]


class InvalidSignatureError(Exception):
    """A signature does not count. The message continues the words "a signature"."""


def verify_each(signatures: Iterable[Fields], verify: Callable[[Fields], Fields]) -> list[Fields | str]:
    """Return a statement or a reason for each signature. A malformed one does not affect the others."""
    results: list[Fields | str] = []
    for signature in signatures:
        try:
            results.append({"format": signature["format"], **verify(signature)})
        except InvalidSignatureError as error:
            results.append(str(error))
        except Exception as error:  # The libraries do not document what they raise for hostile input.
            results.append(f"is malformed ({type(error).__name__}: {one_line(error)})")
    return results


def one_line(error: Exception) -> str:
    """Return the beginning of a library's message, which may quote the whole input."""
    return " ".join(str(error)[:200].split())


def read_payload(payload: bytes) -> Fields:
    """Return the digest and the name in a verified simple signing payload."""
    critical = json.loads(payload)["critical"]
    if critical["type"] != _PAYLOAD_TYPE:
        raise InvalidSignatureError("is not a signature of a container image")
    return _subject(critical["image"]["docker-manifest-digest"], critical["identity"]["docker-reference"])


def read_statement(payload_type: str, payload: bytes) -> Fields:
    """Return the digest and the name in the verified payload of an envelope."""
    statement = json.loads(payload) if payload_type == _IN_TOTO else {}
    if statement.get("predicateType") != _SIGNATURE_PREDICATE:
        raise InvalidSignatureError("is an attestation")
    (subject,) = statement["subject"]
    return _subject(f"sha256:{subject['digest']['sha256']}", subject.get("name", ""))


def _subject(digest: object, name: object) -> Fields:
    if not all(isinstance(text, str) and text.isascii() and len(text) <= _TEXT_LENGTH_MAX for text in (digest, name)):
        raise InvalidSignatureError("has an invalid digest or name")
    return {"digest": digest, "signed_name": name}
