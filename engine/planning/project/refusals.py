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
    """Yield the obstacles that stop the command. It goes on despite the others, and names their entries as not saved.

    An export goes on despite all of them. An upgrade does so for data that no service of the Compose file mounts,
    because no label can name that, and no new container has it.
    """
    if inventory.purpose is Purpose.EXPORT:
        return
    by_service: dict[str, dict[str, Obstacle]] = {}
    for entry in inventory:
        if entry.obstacle is None or entry.is_undecided:
            continue
        if entry.category is Category.WRITABLE and (mount := inventory.mount_to_label(entry)):
            by_service.setdefault(mount.owner, {})[mount.path] = entry.obstacle
        elif inventory.purpose is Purpose.BACKUP:
            yield refusal(f"data {entry.source}", *_about_backup(entry, entry.obstacle))
    for service, obstacles in by_service.items():
        yield _with_labels(inventory, service, obstacles)


def undecided(inventory: Inventory) -> Iterator[str]:
    """Yield a sentence for each entry that a backup lacks until the user decides about it, with both choices."""
    for entry in (entry for entry in inventory if entry.is_undecided):
        choices = [shell.message(t"use `--exclude {entry.source}` to keep it out")]
        mount = inventory.mount_to_label(entry)
        if entry.category is Category.BEHIND_LINK:
            choices.insert(0, "remove that link, or name the real path in the Compose file if you have made the link")
        elif mount is not None and _can_be_copied(entry):
            label = _label(inventory, mount.service, include=(), leave_out=[mount.path])
            choices.insert(0, f"give {mount.service} the label `{label}` to have it copied")
            if entry.is_writable:
                choices[0] += " while in use, which is not safe for a database"
                choices.insert(0, "move it to a folder such as /srv")
        yield f"{with_reason(entry)}: {', or '.join(choices)}"


def _can_be_copied(entry: Entry) -> bool:
    if entry.kind is Kind.VOLUME:  # If no label overrules its obstacle, its files are not on this host.
        return entry.obstacle is not None and entry.obstacle.may_include
    return entry.source not in UNCOPYABLE


def _about_backup(entry: Entry, obstacle: Obstacle) -> tuple[str, str]:
    if entry.category is Category.WRITABLE:
        return obstacle.problem, "Its service is not in the Compose file: name its profile, or remove it."
    return f"{entry.name} cannot be saved: {obstacle.problem}", shell.message(
        t"To do without it, use `--exclude {entry.source}`."
    )


def _with_labels(inventory: Inventory, service: str, obstacles: dict[str, Obstacle]) -> Omission:
    """Return one refusal for the obstacles at some paths of a service, with the labels that avoid it."""
    paths = set(obstacles)
    includable = {path for path, obstacle in obstacles.items() if obstacle.may_include}
    options = list(dict.fromkeys(obstacle.remedy for obstacle in obstacles.values() if obstacle.remedy))
    if includable:
        label = _label(inventory, service, include=includable, leave_out=paths - includable)
        options.append(f"give {service} the label `{label}` to save it all the same")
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
