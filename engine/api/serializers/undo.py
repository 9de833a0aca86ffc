"""The documents of `/undo`, and what `/info` and `/system/df` say about kept objects."""

from collections.abc import Container, Iterable

from engine.aggregates.kept import KeptState
from engine.aggregates.values.actor import parse_actor
from engine.api.serializers.times import rfc3339_nano
from engine.operations.undo.requests import Outcome
from engine.planning.actors import user_of
from engine.planning.undo.limits import Sizes, sizes_of
from engine.planning.undo.removals import Removal
from engine.planning.upgrade.targets import projects_needing
from engine.projections.views import Views


def removal(removed: Removal, sizes: Sizes) -> dict[str, object]:
    who = parse_actor(removed.by.actor)
    return {
        "ID": removed.id,
        "User": user_of(removed.by.actor),
        "Program": who.program,
        "IsConsole": who.is_console,
        "ForwardedFor": who.forwarded_for,
        "RemovedAt": rfc3339_nano(removed.at),
        "KeptUntil": rfc3339_nano(min(record.until for record in removed.records)),
        "Objects": objects(removed.records, sizes),
    }


def listed(removed: Removal, sizes: Sizes, superseded: Container[str]) -> dict[str, object]:
    ids = (record.removed.key for record in removed.records)
    return {**removal(removed, sizes), "Superseded": [key for key in ids if key in superseded]}


def restored(outcome: Outcome) -> dict[str, object]:
    return {
        **removal(outcome.removal, outcome.sizes),
        "Objects": objects(outcome.records, outcome.sizes),
        "Replaced": objects(outcome.replaced, {}),
        "Warnings": list(outcome.warnings),
        "Errors": list(outcome.errors),
        "Registries": list(outcome.registries),
    }


def objects(records: Iterable[KeptState], sizes: Sizes) -> list[dict[str, object]]:
    return [
        {
            "Type": record.removed.kind.value,
            "ID": record.removed.key,
            "Name": record.removed.name,
            "Size": sizes.get(record.kept_id, -1),
            "WasRunning": record.removed.was_running,
            "Restorable": record.is_restorable,
            "NotKept": record.lost,
        }
        for record in records
    ]


def usage(views: Views) -> tuple[int, int]:
    """Return the number of objects that can be restored, and the bytes that are known to be kept for them."""
    records = views.kept.listed()
    return sum(record.is_restorable for record in records), sum(sizes_of(records, views.images).values())


def forgettable(views: Views) -> tuple[int, int]:
    """Like `usage`, but only for what `docker undo --forget --all` frees. That leaves what a rollback needs."""
    needed_ids = projects_needing(views)
    records = views.kept.listed()
    freed = [record for record in records if record.kept_id not in needed_ids]
    needed = [record for record in records if record.kept_id in needed_ids]
    sizes = sizes_of([*freed, *needed], views.images)  # A shared layer counts for the last record that holds it.
    return sum(record.is_restorable for record in freed), sum(sizes.get(record.kept_id, 0) for record in freed)
