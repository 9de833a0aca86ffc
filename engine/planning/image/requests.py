"""Requests about images: one value for each verb, passed from the route to the reactor that performs it."""

import msgspec

from engine.aggregates.values.ids import Digest
from engine.aggregates.values.image.platform import Platform
from engine.aggregates.values.image.reference import Reference
from engine.drivers.interfaces.registry import Credentials


class PullRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A request to pull an image, such as that of `docker pull` or of a build.

    Attributes:
        platform: The platform to pull. None selects the host's from an index, and accepts a single-platform image
            whatever its platform.
        all_tags: Pull all tags of the repository.
        is_preferred: `platform` is only a preference: a single-platform image is accepted even if it does not match.
        is_base: The image is pulled for a build, as for `FROM`, and is stored without a name.
        stays_packed: Verify the layers, but unpack them only when their files are needed.
        keeps_digest: A digest in `reference` keeps the image from being dangling, as after `docker pull NAME@DIGEST`.
        attestations: Pull only the attestations whose manifests have these digests. None pulls all of the image.
    """

    reference: Reference
    platform: Platform | None = None
    credentials: Credentials | None = None
    all_tags: bool = False
    is_preferred: bool = False
    is_base: bool = False
    stays_packed: bool = False
    keeps_digest: bool = False
    attestations: frozenset[Digest] | None = None


class PushRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A request of `docker push`.

    Attributes:
        reference: The image to push. Without a tag, it stands for all tags of the repository.
        platform: Push only this image of an index.
    """

    reference: Reference
    platform: Platform | None = None
    credentials: Credentials | None = None


class LoadRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A request of `docker load`.

    Attributes:
        quiet: Send no progress of layers.
        platforms: Load only these images of an index.
        is_unnamed: Ignore the names in the archive.
    """

    quiet: bool = True
    platforms: tuple[Platform, ...] = ()
    is_unnamed: bool = False


class ImportRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A request of `docker import`.

    Attributes:
        changes: Dockerfile instructions.
        url: The URL of the archive; "" if the archive is the request's body.
    """

    platform: Platform
    reference: Reference | None = None
    message: str = ""
    changes: tuple[str, ...] = ()
    url: str = ""
