"""What a run of `docker upgrade` has found, and what a person is told about it. See docs/guides/updates.md."""

from __future__ import annotations

import enum

import msgspec


class Hindrance(enum.Enum):
    """Why `docker upgrade` does not update a service."""

    PULL_FAILED = "pull failed"
    ROLLED_BACK = "rolled back"
    OTHER_SOURCE = "other source"
    YOUNG = "young"


class LeftOut(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A service because of which `docker upgrade` leaves out a part of its project.

    Attributes:
        service: Its name in the Compose file.
        part: The services that are left out with it, including itself.
        detail: A clause that names the image, or the path and both sources; "" if the reason says all.
        until: For `YOUNG`, when the image will be old enough, in ns.
        since: For `YOUNG`, when the part began to wait for this or an earlier image, in ns.
        is_overdue: For `YOUNG`, the part has waited for three times the minimum age.
    """

    service: str
    reason: Hindrance
    part: tuple[str, ...] = ()
    detail: str = ""
    until: int = 0
    since: int = 0
    is_overdue: bool = False


class NewImage(msgspec.Struct, frozen=True, kw_only=True):
    """An image of a service, by its name in the Compose file, for which the registry has another digest."""

    service: str
    image: str
    digest: str


class Sighting(msgspec.Struct, frozen=True, kw_only=True):
    """The digest that a registry has given for a tag at every check since a time, which is in ns."""

    digest: str
    since: int


class Findings(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a run of `docker upgrade` has found.

    Attributes:
        skipped: Why it has left the whole project alone, such as "shop is down"; or "".
        stopped: The name of the container whose stop by a person is that reason, or "".
        left_out: The reasons for which it has left out parts.
        is_dry_run: It has only asked the registries. The other fields say what a real run would do.
        new_images: For a dry run, the images that services do not run yet, except those that were rolled back.
    """

    skipped: str = ""
    stopped: str = ""
    left_out: tuple[LeftOut, ...] = ()
    is_dry_run: bool = False
    new_images: tuple[NewImage, ...] = ()


class Report(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A text for a person, and what has been told so far.

    Attributes:
        is_news: A webhook sends it. Otherwise it only replaces a text about a problem that has ended.
        is_urgent: It says that something is to be done.
        container_id: The container that has failed, or "".
        outcome: Identifies the last outcome of an update, such as "4 good".
        reasons: Identify why the last `docker upgrade` has failed.
        sightings: Identify the new images that the last dry run has found, and its failure.
    """

    lines: tuple[str, ...] = ()
    is_news: bool = False
    is_urgent: bool = False
    container_id: str = ""
    outcome: str = ""
    reasons: tuple[str, ...] = ()
    sightings: tuple[str, ...] = ()
