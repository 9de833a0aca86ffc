"""Which rule of an image policy applies to a name, and which policies are invalid."""

import pytest

from engine.aggregates.values.image.reference import parse
from engine.aggregates.values.image.signature import Signer
from engine.config.image_policy import TrustedSigner, read

SCOPES = (
    "docker.io/library",
    "docker.io/alpine",
    "Example.com:443",
    "example.com/shop",
    "127.0.0.1:5000",
    "[::1]:5000",
)
KEY = {"signed-by": [{"key": "/key.pub"}]}


@pytest.mark.parametrize(
    ("name", "scope"),
    [
        ("busybox", "docker.io/library"),
        ("alpine:3", "docker.io/alpine"),
        ("alpine/git", "docker.io/alpine"),
        ("DOCKER.IO/busybox", "docker.io/library"),
        ("docker.io:443/busybox", "docker.io/library"),
        ("registry-1.docker.io/library/busybox", "docker.io/library"),
        ("registry.hub.docker.com/library/alpine", "docker.io/alpine"),
        ("example.com/shop", "example.com/shop"),
        (f"EXAMPLE.com:0443/shop/a/b:1@sha256:{'0' * 64}", "example.com/shop"),
        ("example.com:80/shop/web", "example.com/shop"),
        (f"example.com:{65536 + 443}/shop/web", "example.com/shop"),
        ("example.com/shopping", "example.com"),
        ("example.com:5000/shop", ""),
        ("example.com.evil.org/shop", ""),
        ("evil.org/example.com/shop", ""),
        ("0x7f.1:05000/web", "127.0.0.1:5000"),
        ("[::ffff:7f00:1]:5000/web", "127.0.0.1:5000"),
        ("[0:0::0001]:5000/web", "[::1]:5000"),
    ],
)
def test_the_longest_scope_applies_in_every_spelling(name: str, scope: str) -> None:
    policy = read({"default": "accept", "repositories": dict.fromkeys(SCOPES, "reject")})
    assert policy.rule_for(parse(name)).scope == scope


@pytest.mark.parametrize(
    ("signed_name", "is_allowed"),
    [
        ("", True),
        ("proxy.lan/hub/library/alpine", True),
        ("index.docker.io/library/alpine:3", True),
        ("index.docker.io/library/busybox", False),
        ("not a name", False),
    ],
)
def test_signed_as_replaces_the_scope(signed_name: str, is_allowed: bool) -> None:
    policy = read({"default": "reject", "repositories": {"proxy.lan/hub": {**KEY, "signed-as": "docker.io"}}})
    assert policy.rule_for(parse("proxy.lan/hub/library/alpine")).allows_signed_name(signed_name) == is_allowed


def test_an_expression_must_match_the_whole_identity() -> None:
    trusted = TrustedSigner(identity_regexp=r"carol@example\.com|dave@example\.com", issuer="issuer")
    identities = ("carol@example.com", "carol@example.com.evil.org", "not-dave@example.com", "dave@example.com\n")
    matches = [trusted.has_identity(Signer(identity=identity, issuer="issuer")) for identity in identities]
    assert matches == [True, False, False, False]


@pytest.mark.parametrize(
    ("policy", "message"),
    [
        ({"default": "allow"}, "Invalid enum value"),
        ({"repository": {}}, "unknown field"),
        ({"repositories": {"alpine": "reject"}}, "must be a registry"),
        ({"repositories": {"example.com/web:1": "reject"}}, "without a tag"),
        ({"repositories": {"example.com/*": "reject"}}, "must be a registry"),
        ({"repositories": {"example.com": "reject", "EXAMPLE.com": "accept"}}, "two entries"),
        ({"default": {"signed-by": []}}, "length >= 1"),
        ({"default": {"signed-by": [{"key": "key.pub"}]}}, "not an absolute path"),
        ({"default": {"signed-by": [{"identity": "carol@example.com"}]}}, "a signer needs"),
        ({"default": {"signed-by": [{"identity": "carol@example.com", "issuer": "issuer"}]}}, "needs trusted-root"),
        ({"default": {"signed-by": [{"identity-regexp": "(", "issuer": "issuer"}]}}, "missing"),
        ({"default": {**KEY, "signed-as": "example.com"}}, "only in an entry for a repository"),
    ],
)
def test_invalid_policies_are_refused(policy: dict[str, object], message: str) -> None:
    with pytest.raises(Exception, match=message):
        read({"default": "accept", **policy})
