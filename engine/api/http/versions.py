"""The API version of a request: the `/v1.NN` prefix, and the headers that name the engine's version.

Old versions lack some routes. Each route handles the other differences itself, with `request.api_version`.
"""

from engine.lib.errors import Reason, Rejected
from engine.version import (
    API_VERSION_MAX,
    API_VERSION_MIN,
    DOCKER_VERSION,
    ApiVersion,
    format_api_version,
    parse_api_version,
)

COMMON_HEADERS = {
    "Server": f"Docker/{DOCKER_VERSION} (linux)",
    "Api-Version": format_api_version(API_VERSION_MAX),
    "Ostype": "linux",
}
"""Sent with every response, because clients read the version from any of them."""

_ADDED_IN = {
    **dict.fromkeys(("container.prune", "image.prune", "network.prune", "volume.prune", "secret"), (1, 25)),
    "plugin.upgrade": (1, 26),
    "config": (1, 30),
    "distribution": (1, 30),
    "build.prune": (1, 31),
    "volume.update": (1, 42),
    "image.attestations": (1, 55),
}
"""The first version that has an action (api/actions.py), or all actions on a kind of object."""


def split(path: str) -> tuple[str, str]:
    """Split `/v1.53/info` into ("1.53", "/info"). The version is "" if the path has none."""
    version, slash, rest = path.removeprefix("/v").partition("/")
    has_version = path.startswith("/v") and version and slash and not version.strip("0123456789.")
    return (version, f"/{rest}") if has_version else ("", path)


def parse(text: str) -> ApiVersion:
    """Return the version that a prefix stands for. Raises Rejected(NOT_FOUND) if it is none."""
    major, minor, *_ = f"{text}.".split(".")  # moby also accepts `1.44.0`, and reads `1` as 1.0.
    version = parse_api_version(f"{major}.{minor or 0}")
    if version is None:
        raise Rejected(Reason.NOT_FOUND, "page not found")
    return version


def check(text: str, oldest: ApiVersion = API_VERSION_MIN) -> ApiVersion:
    """Return the version of a prefix, or the newest for "".

    Raises:
        Rejected: It is outside the supported range. The messages are moby's (daemon/server/middleware/version.go).
    """
    if not text:
        return API_VERSION_MAX
    version = parse(text)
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


def check_action(action: str, route: str, version: ApiVersion) -> None:
    """Raise Rejected(INVALID) if a version does not have an action yet. `route` names it in the message."""
    added_in = _ADDED_IN.get(action) or _ADDED_IN.get(action.partition(".")[0], API_VERSION_MIN)
    if version < added_in:
        raise Rejected(Reason.INVALID, f"{route} requires minimum API version {format_api_version(added_in)}")
