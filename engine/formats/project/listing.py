"""Puts an inventory into words, for all commands that save a project."""

from collections.abc import Iterator

from engine.formats.project.inventory import Category, Entry, Inventory, Method, Purpose

_REASONS = {
    Category.EXCLUDED: "--exclude",
    Category.LEFT_OUT: "left out by the label ishmael.snapshot",
    Category.SYSTEM: "a system path",
    Category.READ_ONLY: "read-only",
    Category.UNUSED: "a volume that no service mounts",
}


def describe(inventory: Inventory) -> Iterator[str]:
    """Yield sentences that list what is in the snapshot, what is copied, and what is not saved, with the reasons."""
    is_upgrade = inventory.purpose is Purpose.UPGRADE  # Its rollback empties the data that did not exist.
    trees = {method: inventory.trees(method) for method in (Method.SNAPSHOT, Method.COPY)}
    in_snapshot = [entry.name for entry in trees[Method.SNAPSHOT] if entry.exists or is_upgrade]
    if in_snapshot:
        yield f"The snapshot covers: {', '.join(sorted(in_snapshot))}."
    else:
        yield "There is no data for a snapshot."
    shown = (entry for entry in trees[Method.COPY] if entry.exists and not _is_obvious(inventory, entry))
    if copied := [_with_skipped_parts(inventory, entry) for entry in shown]:
        yield f"These paths are copied while they are in use, without a snapshot: {', '.join(copied)}."
    unsaved = list(map(with_reason, inventory.unsaved()))
    if not is_upgrade:
        missing = (entry for entries in trees.values() for entry in entries if not entry.exists)
        unsaved += (f"{entry.name} (it does not exist)" for entry in missing)
    if unsaved:
        heading = "A rollback will not restore this data, which is not in the snapshot" if is_upgrade else "Not saved"
        yield f"{heading}: {', '.join(sorted(unsaved))}."


def with_reason(entry: Entry) -> str:
    """Return the name of an entry that is not saved, with the reason, such as `/srv/media (read-only)`."""
    if entry.obstacle is not None:
        reason = entry.obstacle.problem
    elif entry.category is Category.OTHER_PROJECT:
        reason = f"it belongs to the project {entry.owner}"
    else:
        reason = _REASONS[entry.category]
    return f"{entry.name} ({reason})"


def _is_obvious(inventory: Inventory, entry: Entry) -> bool:
    """Return whether an entry is a Compose file or an env file in a folder that is copied anyway."""
    parent = inventory.parent_of(entry.source)
    return entry.category is Category.PROJECT_FILE and parent is not None and parent.method is Method.COPY


def _with_skipped_parts(inventory: Inventory, tree: Entry) -> str:
    skipped = [hole.source for hole in inventory.holes(tree) if hole.category is Category.NO_DATA and not hole.mounts]
    return f"{tree.name} (without {', '.join(skipped)})" if skipped else tree.name
