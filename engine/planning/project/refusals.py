"""Says why an upgrade or a backup cannot save the data of a project, and what the user can do. Pure."""

from collections.abc import Collection, Iterator

from engine.aggregates.values.labels import SNAPSHOT_LABEL
from engine.aggregates.values.upgrade import ExitCode, Omission
from engine.formats.project.inventory import (
    Category,
    Entry,
    Inventory,
    Kind,
    Label,
    Obstacle,
    Purpose,
)
from engine.formats.project.listing import with_reason
from engine.lib import shell

UNCOPYABLE = ("/", "/etc", "/usr")
"""restic needs the links in these folders to run, and a backup follows no link in a folder that it copies."""
_CAUTION = "A rollback does not restore what is left out, so leave out only media, downloads and caches."


def refusal(key: str, text: str, advice: str) -> Omission:
    return Omission(key=key, text=text, advice=advice, exit_code=ExitCode.INCOMPLETE)


def refusals_of(inventory: Inventory) -> Iterator[Omission]:
    """Yield the obstacles that stop an upgrade. Other commands go on, and name those entries as not saved.

    An upgrade does so for data that no service of the Compose file mounts, because no label can name that, and no new
    container has it.
    """
    if inventory.purpose is not Purpose.UPGRADE:
        return
    by_service: dict[str, dict[str, Obstacle]] = {}
    for entry in inventory:
        if entry.obstacle and entry.category is Category.WRITABLE and (mount := inventory.mount_to_label(entry)):
            by_service.setdefault(mount.owner, {})[mount.path] = entry.obstacle
    for service, obstacles in by_service.items():
        yield _with_labels(inventory, service, obstacles)


def undecided(inventory: Inventory) -> Iterator[str]:
    """Yield a sentence for each entry that a backup lacks until the user decides about it, with the choices."""
    for entry in (entry for entry in inventory if entry.is_undecided):
        choices = [
            *_ways_to_save(inventory, entry),
            shell.message(t"use `--exclude {entry.source}` to leave it out of the backup"),
        ]
        if entry.obstacle and entry.obstacle.is_fault:
            yield f"{entry.name}: {entry.obstacle.problem}. {entry.obstacle.remedy}".rstrip(". ")
        else:
            yield f"{with_reason(entry)}: {', or '.join(choices)}"


def _ways_to_save(inventory: Inventory, entry: Entry) -> Iterator[str]:
    mount = inventory.mount_to_label(entry)
    is_only_large = entry.obstacle is not None and entry.obstacle.may_include
    if entry.category is Category.BEHIND_LINK:
        yield "remove that link, or name the real path in the Compose file if you have made the link"
    elif mount is None and is_only_large:
        yield "raise the engine's setting `folder-snapshot-limit`"
    # If no label overrules the obstacle of a volume, its files are not on this host.
    elif mount is not None and (is_only_large if entry.kind is Kind.VOLUME else entry.source not in UNCOPYABLE):
        if entry.category is Category.SYSTEM:
            yield "move it to a folder such as /srv"
        elif is_only_large and entry.category is Category.WRITABLE:
            label = _label(inventory, mount.service, include=[mount.path], leave_out=())
            yield f"give {mount.owner} the label `{label}` to include it in the snapshot"
        label = _label(inventory, mount.service, include=(), leave_out=[mount.path])
        caution = " while it is in use, which is not safe for a database" if entry.is_writable else ""
        yield f"give {mount.owner} the label `{label}` to back it up without a snapshot{caution}"


def _with_labels(inventory: Inventory, service: str, obstacles: dict[str, Obstacle]) -> Omission:
    """Return one refusal for the obstacles at some paths of a service, with the labels that avoid it."""
    paths = set(obstacles)
    includable = {path for path, obstacle in obstacles.items() if obstacle.may_include}
    options = list(dict.fromkeys(obstacle.remedy for obstacle in obstacles.values() if obstacle.remedy))
    if includable:
        label = _label(inventory, service, include=includable, leave_out=paths - includable)
        options.append(f"give {service} the label `{label}` to include it in the snapshot anyway")
    options.append(
        f"give {service} the label `{_label(inventory, service, include=(), leave_out=paths)}` to leave it out"
    )
    advice = ", or ".join(options)
    text = "; ".join(obstacle.problem for obstacle in obstacles.values())
    return refusal(f"data {service} {' '.join(sorted(paths))}", text, f"{advice[0].upper()}{advice[1:]}. {_CAUTION}")


def _label(inventory: Inventory, service: str, *, include: Collection[str], leave_out: Collection[str]) -> str:
    """Return a service's label with further paths, as a line for the Compose file."""
    mounts = [mount for entry in inventory for mount in entry.mounts if mount.service == service]
    included = {*(mount.path for mount in mounts if mount.label is Label.INCLUDE), *include}.difference(leave_out)
    left_out = {*(mount.path for mount in mounts if mount.label is Label.LEAVE_OUT), *leave_out}
    return f"{SNAPSHOT_LABEL}: {','.join((*sorted(included), *(f'-{path}' for path in sorted(left_out))))}"
