"""The response of `GET /distribution/{name}/json`: an image in a registry. Pure.

Platforms are copied from the registry's document and not normalised, because an index may have platforms that this
engine does not know. Source: moby daemon/server/router/distribution.
"""

from collections.abc import Sequence
from typing import Any

import msgspec

from engine.aggregates.values import bounded_json
from engine.aggregates.values.image.descriptor import Descriptor


class Platform(msgspec.Struct, frozen=True, omit_defaults=True):
    """OCI's platform, with its field names."""

    architecture: str | None = None
    os: str | None = None
    os_version: str = msgspec.field(name="os.version", default="")
    os_features: Sequence[str] = msgspec.field(name="os.features", default=())
    variant: str = ""


class _Entry(msgspec.Struct, frozen=True):
    platform: Platform | None = None


class _Index(msgspec.Struct, frozen=True):
    manifests: tuple[_Entry, ...] = ()


def index_platforms(body: bytes) -> list[Platform]:
    """Return the platform of each image of an index, in order."""
    entries = bounded_json.decode_as(body, _Index).manifests
    return [_complete(entry.platform or Platform()) for entry in entries]


def config_platforms(body: bytes) -> list[Platform]:
    """Return the platform in an image's configuration; an empty list if it has none."""
    try:
        platform = bounded_json.decode_as(body, Platform)
    except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
        return []  # not an image: the configuration of an artifact can be anything
    return [_complete(platform)] if platform.os or platform.architecture else []


def inspect(descriptor: Descriptor, media_type: str, platforms: Sequence[Platform]) -> dict[str, Any]:
    """Return the response. The media type is that of the document itself, because the registry may send another one."""
    return {
        "Descriptor": {"mediaType": media_type, "digest": descriptor.digest, "size": descriptor.size},
        "Platforms": list(platforms) or None,
    }


def _complete(platform: Platform) -> Platform:
    """Set missing architecture and system to "", because both are always included."""
    return msgspec.structs.replace(platform, architecture=platform.architecture or "", os=platform.os or "")
