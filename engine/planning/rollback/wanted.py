"""What `docker upgrade` is to deploy, and which images the names in its Compose file stand for. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from typing import Annotated

import msgspec

from engine.aggregates.deployment import HistoryState, Member
from engine.aggregates.values.ids import ImageID
from engine.aggregates.values.image.reference import parse
from engine.aggregates.values.upgrade import Hindrance, LeftOut, NewImage
from engine.lib.errors import Rejected
from engine.planning.rollback.tags import TIME_NS_MAX, Answer, Problem, digests_of, pinned
from engine.projections.images import Images

OVERDUE_AGES = 3
"""A part that has waited for this many times the minimum age is a warning."""


class WantedService(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """A service as the Compose file has it.

    Attributes:
        hash: Its line of `docker compose config --hash`; "" if its containers would get another hash.
        mounted_images: The sources of its mounts of the type `image`.
        mounts: The names of its named volumes and the paths of its binds, by their paths in the container.
        labels: Its labels that begin with `ishmael.`.
        refreshed: The names of its images, and those of its hooks, that `docker compose pull` pulls.
        required: The names of its images that are pulled only if they are missing.
        has_containers: It is neither scaled to 0 nor a provider.
    """

    hash: str = ""
    image: str = ""
    mounted_images: tuple[str, ...] = ()
    mounts: dict[str, str] = {}
    depends_on: tuple[str, ...] = ()
    labels: dict[str, str] = {}
    refreshed: tuple[str, ...] = ()
    required: tuple[str, ...] = ()
    has_containers: bool = True

    @property
    def images(self) -> set[str]:
        return {self.image, *self.mounted_images, *self.refreshed, *self.required}


class UpgradeRequest(msgspec.Struct, frozen=True, kw_only=True, rename="pascal"):
    """What `docker upgrade` is to deploy.

    Attributes:
        services: The services of the active profiles.
        networks: Compose's hash of each network that it manages, by the network's key in the file.
        inactive: The services of inactive profiles, which `compose stop` and `compose down` leave as they are.
        only: Update only the parts of these services, if there are any.
        failed_pulls: The services with an image that could not be pulled.
        retry: Allow versions that were rolled back, and other sources for marked paths.
        preview: Another check follows before `up`, so take no trial snapshot, and note no images.
        dry_run: No `up` follows.
        min_age: For how long a tag must have had its digest, in ns; 0 to hold nothing back.
        ask: Get `answers` from the registries.
        answers: The answers of the registries, by the names of images in the file.
    """

    services: dict[str, WantedService] = {}
    networks: dict[str, str] = {}
    inactive: tuple[str, ...] = ()
    only: tuple[str, ...] = ()
    failed_pulls: tuple[str, ...] = ()
    retry: bool = False
    preview: bool = False
    dry_run: bool = False
    min_age: Annotated[int, msgspec.Meta(ge=0, le=TIME_NS_MAX)] = 0
    ask: bool = False
    answers: dict[str, Answer] = {}


class WantedImages:
    """The images of a request. A name means the digest in its answer, if it has one, and otherwise the local image."""

    def __init__(self, history: HistoryState, request: UpgradeRequest, images: Images) -> None:
        self._history = history
        self._request = request
        self._images = images
        self._deployed: dict[str, set[ImageID]] = {}
        for member in history.current.members:
            self._deployed.setdefault(member.service.partition("/")[2], set()).update(_images_of(member))
        versions = (version for combination in history.taken_back for version in combination)
        self._by_digest = {digest: image_id for version in versions for digest, image_id in version.digests.items()}
        self._by_digest |= digests_of(set[ImageID]().union(*self._deployed.values()), images)

    def id_of(self, name: str) -> str:
        """Return the id of the image that a name means; "" if that image is unknown here."""
        digest = self._request.answers.get(name, Answer()).digest
        image = self._images.lookup(pinned(name, digest) if digest else name)
        return self._by_digest.get(digest) or (image.image_id if image else "")

    def to_ask(self, services: Iterable[str]) -> set[str]:
        """Return the names about which the registries are asked for these services.

        With a minimum age that includes a tag which no pull would refresh, if somebody else has moved it.
        """
        names: set[str] = set()
        for service in services:
            wanted = self._request.services[service]
            names.update(wanted.refreshed)
            for name in wanted.required:
                if not self.id_of(name) or (self._request.min_age and not self._runs(service, name)):
                    names.add(name)
        return set(filter(_is_in_registry, names))

    def hindrances(self, service: str, part: tuple[str, ...]) -> Iterator[LeftOut]:
        """Yield a reason for each image of a service that cannot be pulled, or is too young."""
        min_age = self._request.min_age
        if service in self._request.failed_pulls:
            detail = f"an image of {service} cannot be pulled" if min_age else ""
            yield LeftOut(service=service, reason=Hindrance.PULL_FAILED, part=part, detail=detail)
        for name, answer in self._answers(service):
            subject = f"the image {name} of {service}"
            if answer.problem:
                problem = "is not in its registry" if answer.problem is Problem.MISSING else "cannot be looked up"
                yield LeftOut(service=service, reason=Hindrance.PULL_FAILED, part=part, detail=f"{subject} {problem}")
            is_young = min_age and answer.digest and answer.at < answer.since + min_age
            if is_young and not parse(name).digest and not self._runs(service, name):
                earlier = self._history.last_upgrade.findings.left_out
                since = min([answer.since, *(each.since for each in earlier if each.since and each.service in part)])
                yield LeftOut(
                    service=service,
                    reason=Hindrance.YOUNG,
                    part=part,
                    detail=f"{subject} is too young",
                    until=answer.since + min_age,
                    since=since,
                    is_overdue=answer.at >= since + OVERDUE_AGES * min_age,
                )

    def new_images(self, services: Iterable[str]) -> Iterator[NewImage]:
        """Yield the images in registries for which `up` would replace these services. A hook's image is no reason."""
        for service in sorted(services):
            wanted = self._request.services[service]
            for name, answer in self._answers(service):
                if answer.digest and name in (wanted.image, *wanted.mounted_images) and not self._runs(service, name):
                    yield NewImage(service=service, image=name, digest=answer.digest)

    def pins(self, service: str) -> dict[str, str]:
        """Return the names of a service's images that have answers, each with the name by which it is pulled."""
        return {name: pinned(name, answer.digest) for name, answer in self._answers(service) if answer.digest}

    def pulled_or_replaced(self, selected: Collection[str], changed: Collection[str]) -> set[str]:
        """Return the ids of the new images that were pulled for the selected services, and of the changed ones' old."""
        image_ids: set[str] = {image_id for service in changed for image_id in self._deployed.get(service, ())}
        for service in selected:
            names = {*self._request.services[service].refreshed, *self.pins(service)}
            image_ids.update(self.id_of(name) for name in names if not self._runs(service, name))
        return image_ids

    def _answers(self, service: str) -> list[tuple[str, Answer]]:
        answers = self._request.answers
        return [(name, answers[name]) for name in sorted(self._request.services[service].images & answers.keys())]

    def _runs(self, service: str, name: str) -> bool:
        return self.id_of(name) in self._deployed.get(service, ())


def old_images(history: HistoryState) -> list[ImageID]:
    """Return the images that `docker upgrade` has pulled or replaced, except those of the current deployment.

    No container shows that this deployment needs the images of its hooks.
    """
    current = {image_id for member in history.current.members for image_id in _images_of(member)}
    return [image_id for image_id in history.noted.images if image_id not in current]


def _is_in_registry(name: str) -> bool:
    """Return whether a text can name an image in a registry. A Compose file may also have the id of a local one."""
    try:
        return not parse(name).looks_like_id
    except Rejected:
        return False


def _images_of(member: Member) -> tuple[ImageID, ...]:
    return (*member.images, *(member.hook.images.values() if member.hook else ()))
