"""Tracks for how long each image tag of a project has pointed to the same digest in its registry. Pure.

`docker upgrade --min-age` uses this to skip images that are too new.
"""

import enum
from collections.abc import Collection, Iterable, Mapping
from typing import Annotated

import msgspec
from msgspec.structs import replace

from engine.aggregates.values.ids import ImageID
from engine.aggregates.values.image.reference import parse
from engine.aggregates.values.upgrade import Sighting
from engine.projections.images import Images

TIME_NS_MAX = 1 << 62
"""Bounds what a client sends, so that the sum of two such values is still a date."""


class NoDigest(enum.Enum):
    """Why a registry has given no digest."""

    MISSING = "missing"
    UNREACHABLE = "unreachable"


class Answer(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """A registry's answer to the question which digest an image name has. Times are in ns.

    Attributes:
        digest: The digest. If the registry is unreachable, the digest that was last seen for the name, or "".
        since: When the name was first seen with this digest.
        at: When the registry was asked.
    """

    digest: str = ""
    problem: NoDigest | None = None
    since: Annotated[int, msgspec.Meta(ge=0, le=TIME_NS_MAX)] = 0
    at: int = 0


def answer_of(result: str | NoDigest, last: Sighting | None, now_ns: int) -> Answer:
    """Return a tag's digest and since when it has had it, from a registry's reply (`result`).

    `last` is what the previous check recorded for the tag. If the registry is unreachable, the digest in `last` is
    used.
    """
    if not isinstance(result, NoDigest):
        return Answer(digest=result, since=last.since if last and last.digest == result else now_ns, at=now_ns)
    if last and result is NoDigest.UNREACHABLE:
        return Answer(digest=last.digest, problem=result, since=last.since, at=now_ns)
    return Answer(problem=result, at=now_ns)


def sightings_after(
    answers: Mapping[str, Answer], before: Mapping[str, Sighting], names: Collection[str], running: Collection[str]
) -> dict[str, Sighting]:
    """Return the updated record of each image tag's digest and its age, after the registries were asked.

    Args:
        answers: The answers of the registries, by the names of images.
        before: The record so far.
        names: The names of images in the Compose file. Only the tags among them are recorded.
        running: The digests of the images that the project runs.
    """
    sightings = dict(before)
    for name, answer in answers.items():
        last = before.get(name)
        waiting_since = last.waiting_since if last and last.digest not in running else answer.since
        sightings[name] = Sighting(digest=answer.digest, since=answer.since, waiting_since=waiting_since)
    return {name: last for name, last in sightings.items() if name in names and last.digest and not parse(name).digest}


def pinned(name: str, digest: str) -> str:
    """Return the name of an image with a digest in place of its tag."""
    return str(replace(parse(name), tag="", digest=digest))


def digests_of(image_ids: Iterable[ImageID], images: Images) -> dict[str, ImageID]:
    """Map each digest that one of these images has had in a registry to the image's id."""
    states = filter(None, map(images.get, image_ids))
    return {source.partition("@")[2]: state.image_id for state in states for source in sorted(images.sources_of(state))}
