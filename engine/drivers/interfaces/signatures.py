"""The interface to the cryptographic verification of signatures. The caller decides whom it trusts, and for what."""

from collections.abc import Mapping, Sequence
from typing import Protocol

import msgspec

from engine.aggregates.values.image.signature import Signer


class UnverifiedSignature(msgspec.Struct, frozen=True, kw_only=True):
    """A layer of a signature's manifest, as the registry has sent it.

    Attributes:
        format: SIMPLE_SIGNING or BUNDLE.
        content: The signed payload, or the bundle.
        annotations: The layer's annotations. For simple signing: the signature, the certificate and the log's entry.
    """

    format: str
    content: bytes
    annotations: Mapping[str, str] = {}


class Statement(msgspec.Struct, frozen=True, kw_only=True):
    """What a valid signature says.

    Attributes:
        digest: The digest of the manifest or index that was signed.
        signed_name: The image's name; "" if the signature has none.
    """

    format: str
    signer: Signer
    digest: str
    signed_name: str = ""


class SignatureVerifier(Protocol):
    """Verifies signatures offline.

    The result for each signature is its statement, or why it is invalid, as in `was not made with a trusted key`. All
    methods raise DriverError if a file cannot be used.
    """

    async def key_id(self, path: str) -> str:
        """Return the id of the public key in a PEM file."""
        ...

    async def verify_with_keys(
        self, signatures: Sequence[UnverifiedSignature], key_paths: Sequence[str]
    ) -> Sequence[Statement | str]:
        """Verify that each signature was made with one of the keys."""
        ...

    async def verify_keyless(
        self, signatures: Sequence[UnverifiedSignature], trusted_root_path: str
    ) -> Sequence[Statement | str]:
        """Verify each signature with its certificate, and that with Sigstore's trusted root.

        Raises:
            DriverError: NOT_IMPLEMENTED if the library for this is not installed.
        """
        ...
