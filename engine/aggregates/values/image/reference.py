"""Image references as Docker parses and displays them: `docker.io/library/alpine:3.20` is displayed as `alpine:3.20`.

Owns parsing, normalising and the familiar form. Source: distribution/reference (grammar and normalisation rules).
"""

from typing import override

import msgspec

from engine.lib.errors import Reason, Rejected
from engine.lib.gocompat import regexp

DEFAULT_DOMAIN = "docker.io"
LEGACY_DEFAULT_DOMAIN = "index.docker.io"
OFFICIAL_REPOSITORY_PREFIX = "library/"
DEFAULT_TAG = "latest"
NAME_LENGTH_MAX = 255

_LABEL = r"[a-zA-Z0-9](?:[a-zA-Z0-9-]*[a-zA-Z0-9])?"
_DOMAIN = rf"(?:{_LABEL}(?:\.{_LABEL})*|\[[a-fA-F0-9:]+\])(?::[0-9]+)?"
_COMPONENT = r"[a-z0-9]+(?:(?:[._]|__|[-]+)[a-z0-9]+)*"
_PATH = rf"{_COMPONENT}(?:/{_COMPONENT})*"
_TAG = r"[\w][\w.-]{0,127}"
_DIGEST = r"[A-Za-z][A-Za-z0-9]*(?:[-_+.][A-Za-z][A-Za-z0-9]*)*:[0-9a-fA-F]{32,}"
_REFERENCE = regexp.compile(rf"(?P<name>[^@]+?)(?::(?P<tag>{_TAG}))?(?:@(?P<digest>{_DIGEST}))?")
_DOMAIN_ONLY = regexp.compile(_DOMAIN)
_PATH_ONLY = regexp.compile(_PATH)
TAG = regexp.compile(_TAG)
_HEX64 = regexp.compile(r"[a-f0-9]{64}")


class Reference(msgspec.Struct, frozen=True, kw_only=True, order=True):
    """An image reference in its full, normalised form, such as `docker.io/library/alpine:3.20`.

    Attributes:
        domain: The registry, such as `docker.io` or `127.0.0.1:5000`.
        path: The repository's path, such as `library/alpine`.
        tag: The tag, or "".
        digest: The digest, or "".
    """

    domain: str
    path: str
    tag: str = ""
    digest: str = ""

    @property
    def repository(self) -> str:
        """The full name without tag and digest, such as `docker.io/library/alpine`."""
        return f"{self.domain}/{self.path}"

    @property
    def familiar_name(self) -> str:
        """The short name that Docker displays, without tag and digest: `alpine`, `user/app` or `127.0.0.1:5000/a/b`."""
        if self.domain != DEFAULT_DOMAIN:
            return self.repository
        head, _, rest = self.path.partition("/")
        return rest if head == "library" and rest and "/" not in rest else self.path

    @property
    def familiar(self) -> str:
        """The form for display: `alpine:3.20`, `alpine@sha256:...`."""
        text = self.familiar_name
        if self.tag:
            text += f":{self.tag}"
        if self.digest:
            text += f"@{self.digest}"
        return text

    @property
    def looks_like_id(self) -> bool:
        """Whether the repository is named `sha256`, so that this reference could be mistaken for an image id.

        For example, `sha256:4f5e` parses as the repository `sha256` with the tag `4f5e`.
        """
        return self.familiar_name == "sha256"

    @override
    def __str__(self) -> str:
        text = self.repository
        if self.tag:
            text += f":{self.tag}"
        if self.digest:
            text += f"@{self.digest}"
        return text

    def with_default_tag(self) -> Reference:
        """Add `:latest` if there is neither a tag nor a digest."""
        return self if self.tag or self.digest else msgspec.structs.replace(self, tag=DEFAULT_TAG)


def parse(text: str) -> Reference:
    """Parse and normalise a user's reference. Raises Rejected(INVALID) `invalid reference format`."""
    if _HEX64.fullmatch(text):
        raise Rejected(
            Reason.INVALID,
            f"invalid repository name ({text}), cannot specify 64-byte hexadecimal strings",
        )
    match = _REFERENCE.fullmatch(text)
    if match is None:
        raise Rejected(Reason.INVALID, "invalid reference format")
    domain, path = _split_domain(match["name"])
    if path.lower() != path:
        raise Rejected(Reason.INVALID, f"invalid reference format: repository name ({path}) must be lowercase")
    if not _DOMAIN_ONLY.fullmatch(domain) or not _PATH_ONLY.fullmatch(path):
        raise Rejected(Reason.INVALID, "invalid reference format")
    if len(domain) + 1 + len(path) > NAME_LENGTH_MAX:
        raise Rejected(Reason.INVALID, f"repository name must not be more than {NAME_LENGTH_MAX} characters")
    return Reference(domain=domain, path=path, tag=match["tag"] or "", digest=match["digest"] or "")


def familiar(text: str) -> str:
    """Return `alpine:3.20` for `docker.io/library/alpine:3.20`; unchanged if it is not a reference."""
    try:
        return parse(text).familiar
    except Rejected:
        return text


def familiar_name(text: str) -> str:
    """Return an image's short name without tag and digest: `alpine` for `docker.io/library/alpine:3.20`.

    A text that is not an image reference is returned unchanged.
    """
    try:
        return parse(text).familiar_name
    except Rejected:
        return text


def _split_domain(name: str) -> tuple[str, str]:
    """Split into registry and path. The first component is a registry if it has a dot, a colon or capitals.

    `localhost` is one too.
    """
    head, slash, rest = name.partition("/")
    is_domain = slash and ("." in head or ":" in head or head == "localhost" or head.lower() != head)
    domain, path = (head, rest) if is_domain else (DEFAULT_DOMAIN, name)
    if domain == LEGACY_DEFAULT_DOMAIN:
        domain = DEFAULT_DOMAIN
    if domain == DEFAULT_DOMAIN and "/" not in path:
        path = OFFICIAL_REPOSITORY_PREFIX + path
    return domain, path
