"""The version of the engine, those of its stored data, and the versions of Docker and its API that it serves.

This module imports nothing, because the CLI's plugins need it for their metadata (cli/plugins/launch.py).
"""

ENGINE_VERSION = "0.8.0"
"""Also the version of the package: pyproject.toml reads it from here."""
LOG_VERSION = 2
DATA_ROOT_VERSION = 2
"""The formats of the log and of the other files in the data root. engine/migrations/steps.py leads to them."""
DOCKER_VERSION = "29.10.1+ishmael"
"""The release of Docker whose API is served. Clients compare it with Docker's numbers, and cAdvisor refuses a text with
a second version in it."""
BUILDKIT_RELEASE = "0.35"
"""The release of BuildKit that the builder follows."""

ApiVersion = tuple[int, int]

API_VERSION_MIN: ApiVersion = (1, 24)
API_VERSION_MAX: ApiVersion = (1, 57)


def format_api_version(version: ApiVersion) -> str:
    return f"{version[0]}.{version[1]}"


def parse_api_version(text: str) -> ApiVersion | None:
    """Return (1, 53) for "1.53", and None if the text is not a version."""
    major, _, minor = text.partition(".")
    is_version = text.isascii() and major.isdigit() and minor.isdigit() and max(len(major), len(minor)) <= 9
    return (int(major), int(minor)) if is_version else None


def parse_min_api_version(text: str) -> ApiVersion:
    """Parse the setting `min-api-version`.

    Raises:
        ValueError: With the messages of moby's ValidateMinAPIVersion (daemon/config/config.go).
    """
    if not text:
        raise ValueError("value is empty")
    if text[0] in "vV":
        raise ValueError('API version must be provided without "v" prefix')
    version = parse_api_version(text)
    if version is None:
        raise ValueError(f"not a version: {text}")
    if version < API_VERSION_MIN:
        raise ValueError(f"minimum supported API version is {format_api_version(API_VERSION_MIN)}: {text}")
    if version > API_VERSION_MAX:
        raise ValueError(f"maximum supported API version is {format_api_version(API_VERSION_MAX)}: {text}")
    return version
