"""Asks registries for the digests of a project's tags, for `docker upgrade --dry-run` and `--min-age`."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

import trio

from engine.aggregates.catalog import UPGRADE
from engine.aggregates.decider import Cause
from engine.aggregates.upgrade import NoteImages
from engine.aggregates.values.image.reference import Reference, parse
from engine.drivers.interfaces.registry import Credentials, credentials_for
from engine.eventlog.store import StateStore
from engine.lib.errors import DriverError, ErrorKind, PullDeniedError, Rejected
from engine.planning.upgrade.tags import Answer, NoDigest, answer_of, sightings_after
from engine.planning.upgrade.wanted import UpgradeRequest
from engine.reactors.image.policy import PolicyEnforcer
from engine.reactors.image.registry_queries import RegistryQueries

REQUESTS_MAX = 4
"""How many requests of one check are under way at a time."""


class Asked(NamedTuple):
    """The registries' answers by image name, and a message for each error.

    The error messages are not recorded in the log, because their text comes from a registry.
    """

    answers: dict[str, Answer]
    errors: list[str]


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
        errors: list[str] = []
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
                errors.extend(() if is_missing else [f"{name}: {error.message}"])

        async with trio.open_nursery() as nursery:
            for name, reference in references.items():
                nursery.start_soon(ask_about, name, reference)

        noted = store.log.newest(UPGRADE, project).noted
        now_ns = store.steady_clock.now_ns()  # A clock that jumps forward must not make an image old.
        answers = {name: answer_of(results[name], noted.tags.get(name), now_ns) for name in sorted(names)}
        in_file = {name for service in request.services.values() for name in service.images}
        tags = sightings_after(answers, noted.tags, in_file, running_digests)
        await store.log.execute(NoteImages(project=project, tags=tags, images=noted.images), cause=cause)
        return Asked(answers, sorted(errors))
