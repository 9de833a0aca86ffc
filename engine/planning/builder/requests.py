"""The parameters of a build, apart from the build context."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from engine.aggregates.values.image.reference import Reference
from engine.drivers.interfaces.registry import Credentials

CLIENT, UPLOAD = "client-session", "upload-request"
"""Values of `remote`: the session has the context, or it comes with a second request."""


class BuildOutput(msgspec.Struct, frozen=True, rename="pascal"):
    type: str
    attrs: Mapping[str, str] | None = None


class ArchiveBuild(msgspec.Struct, frozen=True, kw_only=True):
    """What `POST /build` asks for. options: of the Dockerfile frontend (`build-arg:NAME`, `target`). names: of the
    image. network: a container's network mode. pull: ask the registry for images that are here. cache_from: names of
    images, of whose steps alone results may be used; none for all. quiet: the image's id
    is all that the client reads. credentials: by registry. build_id: the client's own name for it, to cancel it by.
    is_buildkit: `version=2`; only then there are session, of the client that serves files and secrets, and outputs.
    remote: the URL of the context, a git repository or a file; "" when the context comes with the request, or
    CLIENT or UPLOAD."""

    options: Mapping[str, str] = {}
    names: tuple[Reference, ...] = ()
    network: str = ""
    pull: bool = False
    quiet: bool = False
    cache_from: tuple[str, ...] = ()
    credentials: Mapping[str, Credentials] = {}
    build_id: str = ""
    remote: str = ""
    is_buildkit: bool = False
    session: str = ""
    outputs: tuple[BuildOutput, ...] = ()
