"""Selects the image for a name and a platform: an index has one image per platform (IMG-04, CTR-47).

Parses both forms of the parameter `platform`. Source: moby daemon/server/httputils/form.go DecodePlatform.
"""

from __future__ import annotations

import msgspec

from engine.aggregates.image.image import ImageState
from engine.aggregates.values.image import platform as platforms
from engine.aggregates.values.image.platform import Platform
from engine.api.context import ApiContext
from engine.errors import Reason, Rejected


class _PlatformParameter(msgspec.Struct, frozen=True):
    os: str = ""
    architecture: str = ""
    variant: str = ""


def platform_of(context: ApiContext, text: str) -> Platform | None:
    """Parse `linux/arm64`, the form of pull, import and create. Returns None for "". Raises Rejected(INVALID)."""
    return platforms.parse(text, context.images.host_platform) if text else None


def decode_platform(text: str) -> Platform:
    """Parse the JSON form of all other requests: `{"os":"linux","architecture":"arm64"}`. Raises Rejected(INVALID)."""
    try:
        wanted = msgspec.json.decode(text, type=_PlatformParameter)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise Rejected(Reason.INVALID, f"failed to parse platform: {error}") from error
    if not wanted.os or not wanted.architecture:
        raise Rejected(Reason.INVALID, "both OS and Architecture must be provided")
    return Platform(os=wanted.os, architecture=wanted.architecture, variant=wanted.variant).normalized


def find(context: ApiContext, name: str, wanted: Platform | None = None) -> ImageState:
    """Find an image by the user's reference. wanted: choose this platform among the local images of its index. Raises
    Rejected(NOT_FOUND)."""
    images = context.views.images
    state: ImageState = images.find(name) if wanted is None else images.for_platform(name, wanted)
    return state
