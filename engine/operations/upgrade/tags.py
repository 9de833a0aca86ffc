"""Asks registries for the digests of a project's tags, and moves those tags on this host."""

from collections.abc import Collection, Mapping
from contextlib import aclosing, suppress
from itertools import batched
from typing import NamedTuple

import trio
from msgspec.structs import replace

from engine.aggregates.catalog import UPGRADE
from engine.aggregates.decider import Cause
from engine.aggregates.upgrade import NoteImages, UpgradeState, check_unlocked
from engine.aggregates.values.ids import ImageID
from engine.aggregates.values.image.reference import Reference, parse
from engine.aggregates.values.upgrade import NewerTags, TagMove
from engine.drivers.interfaces.registry import Credentials, credentials_for
from engine.eventlog.store import StateStore
from engine.lib.errors import DriverError, ErrorKind, PullDeniedError, Rejected
from engine.planning.upgrade import local_tags, pins
from engine.planning.upgrade.tags import Answer, NoDigest, answer_of, sightings_after
from engine.planning.upgrade.wanted import UpgradeRequest
from engine.reactors.image.policy import PolicyEnforcer
from engine.reactors.image.registrar import ImageRegistrar
from engine.reactors.image.registry_queries import RegistryQueries

REQUESTS_MAX = 4
"""How many requests of one check are under way at a time."""
LISTING_S_MAX = 60
_TAGS_PER_STEP = 500


class Asked(NamedTuple):
    """The registries' answers by image name, and the message of each error by the same names.

    The error messages are not recorded in the log, because their text comes from a registry.
    """

    answers: dict[str, Answer]
    errors: dict[str, str]


class TagChecks:
    """Asks registries for the current digests of a project's image tags, and records when each was first seen."""

    def __init__(self, store: StateStore, registries: RegistryQueries, enforcer: PolicyEnforcer) -> None:
        self._store = store
        self._registries = registries
        self._enforcer = enforcer

    async def ask(
        self,
        project: str,
        request: UpgradeRequest,
        names: Collection[str],
        running_digests: Collection[str],
        credentials: Mapping[str, Credentials],
        cause: Cause,
    ) -> Asked:
        """Ask the registries for the current digests of the image names in `names`, and record them for the project.

        `running_digests` are the digests of the images that the project runs now.
        """
        store = self._store
        references = {name: parse(name).with_default_tag() for name in names}
        results: dict[str, str | NoDigest] = {}
        errors: dict[str, str] = {}
        limiter = trio.CapacityLimiter(REQUESTS_MAX)

        async def ask_about(name: str, reference: Reference) -> None:
            try:
                async with limiter:
                    await self._enforcer.check_pull(reference, cause)
                    login = credentials_for(reference, credentials)
                    results[name] = reference.digest or await self._registries.digest(reference, login)
            except (DriverError, Rejected) as error:
                is_not_found = isinstance(error, DriverError) and error.kind is ErrorKind.NOT_FOUND
                is_missing = is_not_found and not isinstance(error, PullDeniedError)
                results[name] = NoDigest.MISSING if is_missing else NoDigest.UNREACHABLE
                if not is_missing:
                    errors[name] = error.message

        async with trio.open_nursery() as nursery:
            for name, reference in references.items():
                nursery.start_soon(ask_about, name, reference)

        noted = store.log.newest(UPGRADE, project).noted
        now_ns = store.steady_clock.now_ns()  # A clock that jumps forward must not make an image old.
        answers = {name: answer_of(results[name], noted.tags.get(name), now_ns) for name in sorted(names)}
        in_file = {name for service in request.services.values() for name in service.images}
        tags = sightings_after(answers, noted.tags, in_file, running_digests)
        newer = {name: found for name, found in noted.newer_tags.items() if name in in_file}
        services = {service.image: name for name, service in sorted(request.services.items(), reverse=True)}
        for name in sorted(filter(pins.has_version, services.keys() & names)):
            last = newer.get(name)
            is_due = last is None or last.read_until or now_ns - last.listed_at >= pins.LISTING_INTERVAL_NS
            if is_due and not answers[name].problem:
                known = replace(last or NewerTags(service="", listed_at=0), service=services[name], listed_at=now_ns)
                newer[name] = await self._newer_tags(references[name], credentials, known)
        await store.log.execute(NoteImages(project=project, tags=tags, newer_tags=newer), cause=cause)
        return Asked(answers, errors)

    async def _newer_tags(self, reference: Reference, logins: Mapping[str, Credentials], known: NewerTags) -> NewerTags:
        """Read a repository's tags for a limited time, from where the last run has stopped."""
        newer, read_until = known.tags if known.read_until else (), ""
        pages = self._registries.tag_pages(reference, credentials_for(reference, logins), known.read_until)
        with trio.move_on_after(LISTING_S_MAX), suppress(DriverError):
            async with aclosing(pages):
                async for page in pages:
                    for tags in batched(page, _TAGS_PER_STEP, strict=False):
                        newer, read_until = pins.newer_tags(reference.tag, (*newer, *tags)), tags[-1]
                        await trio.lowlevel.checkpoint()
            return replace(known, tags=newer, is_unread=False, read_until="")
        newer = pins.newer_tags(reference.tag, (*known.tags, *newer))
        return replace(known, tags=newer, is_unread=True, read_until=read_until[: pins.TAG_LENGTH_MAX])


class LocalTags:
    """Moves tags as planning/upgrade/local_tags.py decides. Methods raise Rejected and DriverError."""

    def __init__(self, store: StateStore, registrar: ImageRegistrar) -> None:
        self._store = store
        self._registrar = registrar

    async def point(self, images_by_tag: Mapping[str, str], cause: Cause) -> None:
        for tag, image in images_by_tag.items():
            await self._registrar.tag(image, parse(tag), cause)

    async def set_builds_aside(
        self, project: str, earlier_ids: Mapping[str, ImageID], cause: Cause
    ) -> dict[str, ImageID]:
        """Put back the tags that a client's builds have just moved, and return the built image of each tag.

        `earlier_ids` has the name of each built image, with the id that it meant before, or "". A tag gets that image
        if no container shows what runs under it, as after the prune of a job.
        """
        views = self._store.views
        state = self._store.log.state(UPGRADE, project)
        check_unlocked(state)
        earlier = {tag: image_id for name, image_id in earlier_ids.items() if (tag := local_tags.tag_of(name))}
        built = {tag: local_tags.tagged_id(tag, views.images) for tag in earlier}
        running = local_tags.running_tags(views.containers.of_scope(state.scope))
        earlier = {tag: old for tag, old in earlier.items() if old not in ("", built[tag])}
        earlier |= {tag: old for tag, old in running if tag in built}
        former = local_tags.to_put_back(earlier, built.values(), views)
        moves = [TagMove(tag=tag, old=old, new=built[tag]) for tag, old in former.items()]
        command = NoteImages(
            project=project,
            images=tuple(sorted({*state.noted.images, *(move.new for move in moves)})),
            set_aside=(*(move for move in state.noted.set_aside if move.tag not in built), *moves),
        )
        with trio.CancelScope(shield=True):  # The record comes first, because only it leads to an image without a tag.
            await self._store.log.execute(command, cause=cause)
            await self.point(former, cause)
        return {tag: image_id for tag, image_id in built.items() if image_id}

    async def roll_back(self, state: UpgradeState, cause: Cause) -> None:
        """Put back the tags of a project whose old containers are restored."""
        for tag, image_id in local_tags.after_rollback(state, self._store.views).items():
            with suppress(Rejected):  # The image is being removed. The message says what `compose up` would deploy.
                await self.point({tag: image_id}, cause)
