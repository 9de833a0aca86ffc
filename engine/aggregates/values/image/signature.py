"""A verified signature of an image or a plugin."""

from typing import override

import msgspec

from engine.aggregates.values.ids import Digest

SIMPLE_SIGNING, BUNDLE = "simplesigning-v1", "bundle-v0.3"
"""The formats of signatures, with Moby's names."""


class Signer(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The signer of an image or a plugin: either a public key, or an identity that a certificate attests.

    Attributes:
        key_id: The digest of the public key in DER.
        identity: The certificate's subject alternative name: an email address or a URI.
        issuer: The OpenID provider that has vouched for the identity.
        authority: The name of the certificate's issuer.
    """

    key_id: str = ""
    identity: str = ""
    issuer: str = ""
    authority: str = ""

    @override
    def __str__(self) -> str:
        return f"the key {self.key_id[:19]}" if self.key_id else f"{self.identity} (issuer {self.issuer})"


class Signature(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A signature that a pull has verified.

    Attributes:
        repository: The repository from which the image was pulled, in the form that the image policy uses.
        digest: The digest of the signed manifest or index.
        format: SIMPLE_SIGNING or BUNDLE.
        signed_name: The image's name in the signature; "" if it has none.
        verified_at: When it was verified, in ns.
    """

    repository: str
    digest: Digest
    format: str
    signer: Signer
    signed_name: str = ""
    verified_at: int
