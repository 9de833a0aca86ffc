"""The key `image-policy` of daemon.json, and which of its rules applies to a name. Pure.

See docs/guides/signed-images.md.
"""

import ipaddress
import socket
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from typing import Annotated, Literal

import msgspec
from msgspec.structs import replace

from engine.aggregates.values.image.reference import DEFAULT_DOMAIN, OFFICIAL_REPOSITORY_PREFIX, Reference, parse
from engine.aggregates.values.image.signature import Signer
from engine.lib.errors import Rejected
from engine.lib.gocompat import regexp

_HUB_ALIASES = frozenset({"index.docker.io", "registry-1.docker.io", "registry.hub.docker.com"})
_OFFICIAL = f"{DEFAULT_DOMAIN}/{OFFICIAL_REPOSITORY_PREFIX}"
_DEFAULT_PORTS = (80, 443)


class TrustedSigner(msgspec.Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    """An entry of `signed-by`: the path of a public key, or an identity with its issuer."""

    key: str = ""
    identity: str = ""
    identity_regexp: str = ""
    issuer: str = ""

    def __post_init__(self) -> None:
        choices = sum(map(bool, (self.key, self.identity, self.identity_regexp)))
        if choices != 1 or bool(self.key) == bool(self.issuer):
            raise ValueError("a signer needs either key, or issuer with one of identity and identity-regexp")
        _check_absolute(self.key)
        regexp.compile(self.identity_regexp)

    def has_identity(self, signer: Signer) -> bool:
        """Return whether this entry names a keyless signer."""
        if self.key or signer.key_id or signer.issuer != self.issuer:
            return False
        if self.identity:
            return signer.identity == self.identity
        return regexp.fullmatch(self.identity_regexp, signer.identity) is not None


class Signed(msgspec.Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    """Requires a signature by one of the signers. `signed_as` replaces the rule's scope in the signed name."""

    signed_by: Annotated[tuple[TrustedSigner, ...], msgspec.Meta(min_length=1)]
    signed_as: str = ""

    @property
    def key_paths(self) -> list[str]:
        return [signer.key for signer in self.signed_by if signer.key]

    @property
    def has_identities(self) -> bool:
        return any(signer.issuer for signer in self.signed_by)

    def trusts(self, signer: Signer, key_ids: Collection[str]) -> bool:
        """Return whether a signer is among these. `key_ids` are the ids of the keys in `key_paths`."""
        return signer.key_id in key_ids or any(trusted.has_identity(signer) for trusted in self.signed_by)


Requirement = Literal["accept", "reject"] | Signed


class Rule(msgspec.Struct, frozen=True, kw_only=True):
    """What a policy requires of one repository.

    Attributes:
        repository: See `normalized_repository`.
        scope: The entry of `repositories` that applies; "" for the default.
    """

    repository: str
    scope: str
    requirement: Requirement

    def allows_signed_name(self, signed_name: str) -> bool:
        """Return whether a signature that names this image, or none, is valid in the repository."""
        if not signed_name:
            return True
        expected = {self.repository}
        if isinstance(self.requirement, Signed) and self.requirement.signed_as:
            below_scope = self.repository.removeprefix(self.scope) if self.repository.startswith(self.scope) else ""
            expected.add(normalized_repository(parse(self.requirement.signed_as + below_scope)))
        try:
            return normalized_repository(parse(signed_name)) in expected
        except Rejected:
            return False


class ImagePolicy(msgspec.Struct, frozen=True, kw_only=True, rename="kebab", forbid_unknown_fields=True):
    """Which images may be pulled and used. `read` normalizes the keys of `repositories`."""

    default: Requirement
    repositories: Mapping[str, Requirement] = {}
    trusted_root: str = ""

    def __post_init__(self) -> None:
        _check_absolute(self.trusted_root)
        if isinstance(self.default, Signed) and self.default.signed_as:
            raise ValueError("signed-as is allowed only in an entry for a repository")
        for requirement in (self.default, *self.repositories.values()):
            if isinstance(requirement, Signed) and requirement.has_identities and not self.trusted_root:
                raise ValueError("a signer with an identity needs trusted-root")
            if isinstance(requirement, Signed) and requirement.signed_as:
                _normalized_scope(requirement.signed_as)

    def rule_for(self, reference: Reference) -> Rule:
        """Return the rule with the longest scope that covers a name."""
        repository = normalized_repository(reference)
        scope = next((scope for scope in _scopes_of(repository) if scope in self.repositories), "")
        return Rule(repository=repository, scope=scope, requirement=self.repositories.get(scope, self.default))


def read(source: object) -> ImagePolicy:
    """Convert the value from daemon.json. Raises ValueError."""
    policy = msgspec.convert(source, ImagePolicy)
    repositories: dict[str, Requirement] = {}
    for text, requirement in policy.repositories.items():
        scope = _normalized_scope(text)
        if scope in repositories:
            raise ValueError(f"there are two entries for {scope}")
        repositories[scope] = requirement
    return replace(policy, repositories=repositories)


def normalized_repository(reference: Reference) -> str:
    """Return `registry/path`, in one spelling for all that reach the same repository without help from DNS."""
    domain = _normalized_domain(reference.domain)
    if domain == DEFAULT_DOMAIN and "/" not in reference.path:
        return _OFFICIAL + reference.path
    return f"{domain}/{reference.path}"


def _scopes_of(repository: str) -> Iterator[str]:
    """Yield the scopes that cover a repository, the longest first."""
    scope = repository
    while scope:
        yield scope
        if scope == repository and repository.startswith(_OFFICIAL) and repository.count("/") == 2:
            yield f"{DEFAULT_DOMAIN}/{repository.removeprefix(_OFFICIAL)}"  # as in `docker pull docker.io/alpine`
        scope = scope.rpartition("/")[0]


def _normalized_scope(text: str) -> str:
    domain, slash, path = text.partition("/")
    with suppress(Rejected):
        parse(f"{text}/below")  # A tag or a digest makes this invalid.
        if "." in domain or ":" in domain or domain == "localhost":
            return _normalized_domain(domain) + slash + path
    raise ValueError(f'"{text}" must be a registry, optionally with a path and without a tag: docker.io/library/alpine')


def _normalized_domain(domain: str) -> str:
    host, colon, port = domain.lower().rpartition(":")
    if not (colon and port.isdecimal()):
        host = domain.lower()
        port = "443"
    with suppress(OSError):
        host = socket.inet_ntoa(socket.inet_aton(host))  # 127.1 and 0x7f.0.0.1 are 127.0.0.1
    with suppress(ValueError):
        address = ipaddress.IPv6Address(host.strip("[]"))
        host = str(address.ipv4_mapped or f"[{address}]")
    host = DEFAULT_DOMAIN if host in _HUB_ALIASES else host
    number = int(port) % (1 << 16)  # as getaddrinfo(3) reads it
    return host if number in _DEFAULT_PORTS else f"{host}:{number}"


def _check_absolute(path: str) -> None:
    if path and not path.startswith("/"):
        raise ValueError(f"not an absolute path: {path}")
