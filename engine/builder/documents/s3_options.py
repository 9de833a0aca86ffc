"""The attributes of a cache with `type=s3`. Source: moby/buildkit cache/remotecache/s3.

BuildKit takes what is missing from its daemon's environment and machine. Here only the request counts, so that no
client can use the credentials of the engine.
"""

from collections.abc import Mapping
from typing import override
from urllib.parse import urlsplit

import msgspec

from engine.builder.documents.outputs import flag, invalid, one_of
from engine.lib.gocompat import regexp
from engine.lib.gocompat.duration import parse_duration

ATTRIBUTES = (
    "access_key_id blobs_prefix bucket disable_accept_encoding endpoint_url manifests_prefix name prefix region "
    "retry_max_attempts retry_mode secret_access_key session_token touch_refresh upload_parallelism use_path_style"
).split()
"""`disable_accept_encoding` keeps that header out of the signature, in which it never is here."""
_ENDPOINT = regexp.compile(r"https?://(?:[A-Za-z0-9._-]+|\[[0-9A-Fa-f:.]+\])(?::[0-9]{1,5})?(?:/[A-Za-z0-9._~/-]*)?")


class AccessKey(msgspec.Struct, frozen=True):
    """The credentials of a request."""

    id: str
    secret: str
    session_token: str

    @override
    def __repr__(self) -> str:
        return "AccessKey(***)"


class S3Options(msgspec.Struct, frozen=True, kw_only=True):
    """Where a cache is, and how it is reached.

    Attributes:
        endpoint: A URL without a slash at its end; "" for AWS.
        key: None for requests without a signature.
        manifests: The keys of the manifest. An import reads the first, and an export writes all.
        blobs: The prefix of the keys of blobs.
        touch_after_ns: An export gives a blob of this age a new time, so that the bucket's rules do not expire it.
        attempts_max: For each request; None for as many as for a registry.
    """

    bucket: str
    region: str
    endpoint: str
    is_path_style: bool
    key: AccessKey | None
    manifests: tuple[str, ...]
    blobs: str
    touch_after_ns: int
    uploads_max: int
    attempts_max: int | None


def s3_options_of(attributes: Mapping[str, str]) -> S3Options:
    """Parse the attributes. Raises Rejected(INVALID), whose message has none of the credentials."""
    endpoint = attributes.get("endpoint_url", "").rstrip("/")
    if endpoint and not _is_endpoint(endpoint):
        raise invalid("invalid endpoint_url of an s3 cache: use a URL such as https://s3.example.com:9000")
    one_of(attributes.get("retry_mode", "standard"), ("standard", "adaptive"), "retry_mode")
    try:
        touch_after_ns = parse_duration(attributes.get("touch_refresh", "24h"))
    except ValueError as error:
        raise invalid(f"invalid touch_refresh of an s3 cache: {error}") from error
    prefix = attributes.get("prefix", "")
    folder = prefix + attributes.get("manifests_prefix", "manifests/")
    manifests = tuple(folder + name for name in (attributes.get("name") or "buildkit").split(";"))
    blobs = prefix + attributes.get("blobs_prefix", "blobs/")
    if any(part in (".", "..") for key in (*manifests, blobs) for part in key.split("/")):
        raise invalid("the name and the prefixes of an s3 cache cannot have the parts . and ..")
    return S3Options(
        bucket=_required(attributes, "bucket"),
        region=_required(attributes, "region"),
        endpoint=endpoint,
        is_path_style=bool(flag(attributes, "use_path_style")),
        key=_access_key(attributes),
        manifests=manifests,
        blobs=blobs,
        touch_after_ns=touch_after_ns,
        uploads_max=_count(attributes, "upload_parallelism") or 4,
        attempts_max=_count(attributes, "retry_max_attempts"),
    )


def _is_endpoint(url: str) -> bool:
    try:
        return bool(_ENDPOINT.fullmatch(url)) and urlsplit(url).port != 0
    except ValueError:
        return False


def _required(attributes: Mapping[str, str], name: str) -> str:
    if not attributes.get(name):
        raise invalid(f"an s3 cache needs the attribute {name}")
    if not regexp.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]{0,254}", attributes[name]):
        raise invalid(f"invalid {name} of an s3 cache: use only letters, digits, dots, hyphens and underscores")
    return attributes[name]


def _access_key(attributes: Mapping[str, str]) -> AccessKey | None:
    key = AccessKey(*(attributes.get(name, "") for name in ("access_key_id", "secret_access_key", "session_token")))
    if not (key.id or key.secret or key.session_token):
        return None
    if not (key.id and key.secret):
        raise invalid("an s3 cache needs both access_key_id and secret_access_key, or neither")
    if not regexp.fullmatch(r"[!-~]+", key.id + key.session_token):  # They are sent in headers.
        raise invalid("the access_key_id or the session_token of an s3 cache has a space or a special character")
    return key


def _count(attributes: Mapping[str, str], name: str) -> int | None:
    if name not in attributes:
        return None
    if not regexp.fullmatch(r"[1-9][0-9]{0,8}", attributes[name]):
        raise invalid(f"{name} must be a positive integer")
    return int(attributes[name])
