"""The parameters of a build, apart from the build context."""

from collections.abc import Mapping

import msgspec

from engine.aggregates.values.image.reference import Reference
from engine.drivers.interfaces.registry import Credentials

CLIENT, UPLOAD = "client-session", "upload-request"
"""Values of `remote`: the session has the context, or it comes with a second request."""


class BuildOutput(msgspec.Struct, frozen=True, rename="pascal"):
    """One entry of the parameter `outputs` of `POST /build` (`docker build --output`): an exporter and its options."""

    type: str
    attrs: Mapping[str, str] | None = None


class ArchiveBuild(msgspec.Struct, frozen=True, kw_only=True):
    """The parameters of `POST /build`.

    Attributes:
        options: The options of the Dockerfile frontend (`build-arg:NAME`, `target`).
        names: The tags for the image.
        network: The network mode for `RUN` steps, such as `host`.
        pull: Ask the registry for base images even if they exist locally.
        quiet: The client reads only the image's id.
        cache_from: Use only the cached steps of the images with these names; empty for all.
        credentials: The credentials, by registry.
        build_id: The id with which the client can cancel the build.
        remote: Where the build context comes from: the URL of a git repository or a file, or "" for the request's body.
            BuildKit builds also accept `client-session` (the client serves the context in its session) and
            `upload-request` (the client sends the context in a second request).
        is_buildkit: The client asked for BuildKit (`version=2`). `session` and `outputs` are meant for such builds.
        session: The id of the session in which the client serves files and secrets.
    """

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
