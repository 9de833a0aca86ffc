"""Groups removed objects by the command that removed them, and finds those that a user means. Pure."""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Final, Literal, NamedTuple

from engine.aggregates.decider import Cause
from engine.aggregates.kept import KeptState, ObjectKind
from engine.aggregates.values.actor import Actor
from engine.aggregates.values.container.compose import PROJECT_LABEL, project_of
from engine.aggregates.values.image.reference import parse
from engine.lib import shell
from engine.lib.errors import Reason, Rejected
from engine.planning.actors import client_of, is_same_command, program_of, user_of

PREFIX_LENGTH_MIN = 4
PROJECT: Final = "project"
_OF_OWN_COMMANDS = frozenset(ObjectKind) - {
    ObjectKind.CONTAINER,
    ObjectKind.NETWORK,
    ObjectKind.VOLUME,
    ObjectKind.IMAGE,
    ObjectKind.CACHE,
}
"""Kinds of objects that no command removes after a restorable object.

If a remote client removes one of them, a new command must therefore have begun.
"""


class Removal(NamedTuple):
    """The objects that one command has removed, oldest first."""

    records: list[KeptState]

    @property
    def id(self) -> str:
        return self.records[0].kept_id

    @property
    def by(self) -> Cause:
        return self.records[0].by

    @property
    def at(self) -> int:
        return self.records[-1].at


class Choice(NamedTuple):
    """The argument of `docker undo`: an object, a Compose project, a removal's id, or "" for the last removal."""

    name: str = ""
    kind: ObjectKind | Literal["project"] | None = None


def removals_of(records: Iterable[KeptState]) -> list[Removal]:
    """Group undo records by the client command that removed the objects, such as one `docker compose down`.

    `records` must be in the order of the log. The group that ended last is returned first.
    """
    removals: dict[str, Removal] = {}
    by_trace: dict[str, Removal] = {}
    by_client: dict[Actor, Removal] = {}
    for record in records:
        client = client_of(record.by.actor)
        for removal in (by_trace.get(record.by.correlation), by_client.get(client)):
            if removal is not None and _continues(removal, record):
                removal.records.append(record)
                break
        else:
            removal = Removal([record])
        removals.pop(removal.id, None)
        removals[removal.id] = by_trace[record.by.correlation] = by_client[client] = removal
    return list(reversed(removals.values()))


def _continues(removal: Removal, record: KeptState) -> bool:
    """Return whether the record belongs to the same command."""
    last = removal.records[-1]
    begins_command = record.removed.kind in _OF_OWN_COMMANDS and last.is_restorable
    return not begins_command and is_same_command(last.by, record.by, record.at - last.at)


def volume_histories(kept: Iterable[KeptState], chosen: Iterable[KeptState]) -> list[list[KeptState]]:
    """Return the history of removals for each chosen volume that has earlier removals under the same name.

    Each history starts with the chosen undo record, followed by the earlier records of that name, newest first.
    Removals whose files are no longer kept are left out.
    """
    chosen_ids = {record.kept_id for record in chosen}
    histories: dict[str, list[KeptState]] = {}
    for record in reversed([record for record in kept if record.is_intact and record.removed.volume is not None]):
        if record.kept_id in chosen_ids or record.removed.key in histories:
            histories.setdefault(record.removed.key, []).append(record)
    return [history for history in histories.values() if len(history) > 1]


def select(removals: Sequence[Removal], choice: Choice, actor: str) -> Removal:
    """Return the removed objects that the argument of `docker undo` (`choice`) refers to.

    Without an argument, that is the last removal by the same user. The id of a removal selects all its objects. The
    name or id of an object, or the name of a Compose project, selects the matching objects from the newest removal that
    has any. If Compose made that removal, the name of the project selects all its objects.

    Raises:
        Rejected: NOT_FOUND if nothing matches, INVALID for an ambiguous name or id.
    """
    if not choice.name:
        if choice.kind is not None:
            raise Rejected(Reason.INVALID, "a type can be given only together with the name of an object")
        user = user_of(actor)
        for removal in removals:
            if user_of(removal.by.actor) == user:
                return removal
        raise Rejected(Reason.NOT_FOUND, f"there is nothing to restore that {user} has removed")
    chosen = _by_name(removals, choice) or _by_id(removals, choice)
    if chosen is None:
        raise Rejected(Reason.NOT_FOUND, f"there is nothing named {choice.name} to restore")
    return chosen


def _by_name(removals: Sequence[Removal], choice: Choice) -> Removal | None:
    """Return the removed objects with a name. Several types may share it only if one command has removed them."""
    meanings: dict[str, Removal] = {}
    for removal in removals:
        named = [r for r in removal.records if choice.kind in (None, r.removed.kind) and _has_name(r, choice.name)]
        for record in named:
            meanings.setdefault(record.removed.kind.value, Removal(named))
    if choice.kind in (None, PROJECT) and (of_project := _of_project(removals, choice.name)) is not None:
        meanings[PROJECT] = of_project
    chosen = next(iter(meanings.values()), None)
    if any(meaning != chosen for meaning in meanings.values()):
        options = " or ".join(shell.message(t"`--type {kind}`") for kind in sorted(meanings))
        raise Rejected(Reason.INVALID, f"the name {choice.name} is ambiguous: add {options}")
    return chosen


def _by_id(removals: Sequence[Removal], choice: Choice) -> Removal | None:
    """Return the removal or the object whose id begins with the name."""
    if len(choice.name) < PREFIX_LENGTH_MIN:
        return None
    by_id: dict[str, Removal] = {}
    for removal in removals:
        if choice.kind is None and any(record.kept_id.startswith(choice.name) for record in removal.records):
            by_id[removal.id] = removal
        candidates = [record for record in removal.records if choice.kind in (None, record.removed.kind)]
        for key in {record.removed.key for record in candidates if _has_id(record, choice.name)}:
            by_id.setdefault(key, Removal([record for record in candidates if record.removed.key == key]))
    if len(by_id) > 1:
        raise Rejected(Reason.INVALID, f"multiple IDs found with provided prefix: {choice.name}")
    return next(iter(by_id.values()), None)


def _of_project(removals: Sequence[Removal], project: str) -> Removal | None:
    """Return the last removal of a Compose project.

    If Compose made it, that is everything that the command removed. Otherwise, as for a prune, it is only the project's
    objects.
    """
    for removal in removals:
        if records := [record for record in removal.records if _project_of(record) == project]:
            return removal if program_of(removal.by.actor) == "docker-compose" else Removal(records)
    return None


def _project_of(record: KeptState) -> str:
    removed = record.removed
    if removed.container is not None:
        return project_of(removed.container.config.labels)
    labelled = removed.volume or (removed.network.settings if removed.network else None)
    return (labelled.labels or {}).get(PROJECT_LABEL, "") if labelled else ""


def _has_name(record: KeptState, name: str) -> bool:
    image = record.removed.image
    if image is not None:
        with suppress(Rejected):
            if str(parse(name).with_default_tag()) in (*image.tags, *image.digests):
                return True
    return record.removed.name == name.removeprefix("/")


def _has_id(record: KeptState, prefix: str) -> bool:
    removed = record.removed
    has_id = removed.key != removed.name or (removed.volume is not None and removed.volume.anonymous)
    return has_id and removed.key.removeprefix("sha256:").startswith(prefix.removeprefix("sha256:"))
