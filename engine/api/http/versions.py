"""API versions: the `/v1.NN` prefix, the supported range, and headers with the version.

Each route handles the differences between versions itself, with `request.api_version`.
"""

from __future__ import annotations

from engine.errors import Reason, Rejected
from engine.gocompat import regexp

ENGINE_VERSION = "0.1.0"
DOCKER_VERSION = "29.8.0+ishmael"
"""The release of Docker whose API is served. Clients compare it with Docker's numbers, and cAdvisor refuses a text with
a second version in it."""
API_VERSION_MAX = (1, 56)
API_VERSION_MIN = (1, 24)

ApiVersion = tuple[int, int]

_PREFIX = regexp.compile(r"(?s)/v(?P<version>[0-9.]+)(?P<path>/.*)")
_NUMBER = regexp.compile(r"([0-9]{1,9})\.([0-9]{1,9})")


def render(version: ApiVersion) -> str:
    return f"{version[0]}.{version[1]}"


COMMON_HEADERS = {
    "Server": f"Docker/{DOCKER_VERSION} (linux)",
    "Api-Version": render(API_VERSION_MAX),
    "Ostype": "linux",
}
"""Sent with every response (API-03), because clients read the version from any of them."""


def split(path: str) -> tuple[str, str]:
    """Split `/v1.53/info` into ("1.53", "/info"). The version is "" if the path has none."""
    match = _PREFIX.fullmatch(path)
    return (match["version"], match["path"]) if match else ("", path)


def minimum(text: str) -> ApiVersion:
    """Parse the administrator's oldest supported version. Raises ValueError in moby's words (daemon/config/config.go,
    ValidateMinAPIVersion)."""
    if not text:
        raise ValueError("value is empty")
    if text[0] in "vV":
        raise ValueError('API version must be provided without "v" prefix')
    match = _NUMBER.fullmatch(text)
    if match is None:
        raise ValueError(f"not a version: {text}")
    version = (int(match[1]), int(match[2]))
    if version < API_VERSION_MIN:
        raise ValueError(f"minimum supported API version is {render(API_VERSION_MIN)}: {text}")
    if version > API_VERSION_MAX:
        raise ValueError(f"maximum supported API version is {render(API_VERSION_MAX)}: {text}")
    return version


def check(text: str, oldest: ApiVersion = API_VERSION_MIN) -> ApiVersion:
    """Return the version of a prefix, or the newest for "". Raises Rejected(INVALID) outside the range, in moby's words
    (daemon/server/middleware/version.go), which the CLI displays."""
    if not text:
        return API_VERSION_MAX
    match = _NUMBER.fullmatch(text)
    if match is None:
        raise Rejected(Reason.NOT_FOUND, "page not found")
    version = (int(match[1]), int(match[2]))
    if version < oldest:
        raise Rejected(
            Reason.INVALID,
            f"client version {text} is too old. Minimum supported API version is {render(oldest)}, "
            "please upgrade your client to a newer version",
        )
    if version > API_VERSION_MAX:
        raise Rejected(
            Reason.INVALID,
            f"client version {text} is too new. Maximum supported API version is {render(API_VERSION_MAX)}",
        )
    return version
