"""The API version of a request: the `/v1.NN` prefix, and the headers that name the engine's version.

Each route handles the differences between versions itself, with `request.api_version`.
"""

from __future__ import annotations

from engine.errors import Reason, Rejected
from engine.gocompat import regexp
from engine.version import (
    API_VERSION_MAX,
    API_VERSION_MIN,
    DOCKER_VERSION,
    ApiVersion,
    format_api_version,
    parse_api_version,
)

_PREFIX = regexp.compile(r"(?s)/v(?P<version>[0-9.]+)(?P<path>/.*)")

COMMON_HEADERS = {
    "Server": f"Docker/{DOCKER_VERSION} (linux)",
    "Api-Version": format_api_version(API_VERSION_MAX),
    "Ostype": "linux",
}
"""Sent with every response, because clients read the version from any of them."""


def split(path: str) -> tuple[str, str]:
    """Split `/v1.53/info` into ("1.53", "/info"). The version is "" if the path has none."""
    match = _PREFIX.fullmatch(path)
    return (match["version"], match["path"]) if match else ("", path)


def check(text: str, oldest: ApiVersion = API_VERSION_MIN) -> ApiVersion:
    """Return the version of a prefix, or the newest for "".

    Raises:
        Rejected: It is outside the supported range. The messages are moby's (daemon/server/middleware/version.go).
    """
    if not text:
        return API_VERSION_MAX
    version = parse_api_version(text)
    if version is None:
        raise Rejected(Reason.NOT_FOUND, "page not found")
    if version < oldest:
        raise Rejected(
            Reason.INVALID,
            f"client version {text} is too old. Minimum supported API version is {format_api_version(oldest)}, "
            "please upgrade your client to a newer version",
        )
    if version > API_VERSION_MAX:
        raise Rejected(
            Reason.INVALID,
            f"client version {text} is too new. Maximum supported API version is {format_api_version(API_VERSION_MAX)}",
        )
    return version
