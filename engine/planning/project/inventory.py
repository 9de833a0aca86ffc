"""Gives each source of a Compose project exactly one entry of its inventory. Pure.

`_category` has the rules, in the order of the table in docs/reference/project-data.md.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from engine.aggregates.values.volume.folders import Data, parse_data
from engine.aggregates.values.volume.path_info import Zone
from engine.formats.project.inventory import (
    Category,
    Entry,
    Inventory,
    Kind,
    Label,
    Method,
    Mount,
    Obstacle,
    Purpose,
    folders_above,
)

_COPIED = (Category.LEFT_OUT, Category.PROJECT_FOLDER, Category.PROJECT_FILE, Category.READ_ONLY)
_INHERITED = (Category.WRITABLE, Category.LEFT_OUT, Category.PROJECT_FOLDER)
"""A source that is only mounted read-only has the category of the entry above it, if that is one of these."""


class SourceFacts(NamedTuple):
    """What the survey has found at a real path, or about a volume.

    Attributes:
        links: The target of each symbolic link on the way of the mounts, by the link's path.
        companion: Why a single file alone is not its container's data, or "".
        doubtful_link: Why a container may have chosen this source, by a link on the way to it; or "".
        has_files: It is a volume that no service mounts, and its files are in the data root.
    """

    kind: Kind
    zone: Zone = Zone.ORDINARY
    exists: bool = True
    mounts: tuple[Mount, ...] = ()
    links: Mapping[str, str] = {}
    companion: str = ""
    doubtful_link: str = ""
    has_files: bool = False


class ProjectFacts(NamedTuple):
    """All that decides about the entries of a project. All paths are real paths.

    Attributes:
        services: The services in the Compose file.
        sources: The mounted sources, the excluded paths, and the project's folder, files and unused volumes.
        folder: The project's folder, if it is saved.
        files: The Compose files and env files, if they are saved.
        excluded: The sources that `--exclude` names.
        paths_without_data: The trees that no copy enters, such as `/proc`.
        foreign: The folders and the writable sources of other projects, each with the name of its project.
        obstacles: What prevents the saving of sources, as far as it is known.
    """

    project: str
    purpose: Purpose
    services: tuple[str, ...]
    sources: Mapping[str, SourceFacts]
    folder: str = ""
    files: Collection[str] = ()
    excluded: Collection[str] = ()
    paths_without_data: Collection[str] = ()
    foreign: Mapping[str, str] = {}
    obstacles: Mapping[str, Obstacle] = {}


def classify(facts: ProjectFacts) -> Inventory:
    """Return the inventory, with one entry for each source, and one for each part that a copy must not enter."""
    entries: dict[str, Entry] = {}
    inventory = Inventory(project=facts.project, purpose=facts.purpose, services=facts.services, entries=entries)
    for source in sorted({*facts.sources, *facts.paths_without_data, *facts.foreign}):  # Outer ones come first.
        parent = inventory.parent_of(source)
        if source in facts.sources:
            entries[source] = _entry(source, parent, facts)
        elif parent is not None and parent.method is Method.COPY:
            hole = Entry(source=source, kind=Kind.FOLDER, category=Category.NO_DATA, method=Method.NONE)
            if source in facts.paths_without_data:
                entries[source] = hole
            elif parent.category is Category.READ_ONLY:
                entries[source] = replace(hole, category=Category.OTHER_PROJECT, owner=facts.foreign[source])
    return inventory


def data_of(entry: Entry) -> Data:
    return parse_data(entry.source, is_file=entry.kind is Kind.FILE)


def _entry(source: str, parent: Entry | None, facts: ProjectFacts) -> Entry:
    found = facts.sources[source]
    category = _category(source, parent, facts)
    obstacle = facts.obstacles.get(source)
    if found.companion and category in (Category.PARTIAL_FILE, Category.LEFT_OUT):
        obstacle = Obstacle(found.companion, is_fault=True)
    elif category is Category.BEHIND_LINK:
        obstacle = Obstacle(found.doubtful_link)
    method = Method.NONE
    if obstacle is None and category is Category.WRITABLE:
        method = Method.SNAPSHOT
    elif obstacle is None and category in _COPIED and facts.purpose is Purpose.BACKUP:
        method = Method.COPY
    is_in_data = (
        parent is not None and parent.is_writable and parent.category not in (Category.SYSTEM, Category.NO_DATA)
    )
    return Entry(
        source=source,
        kind=found.kind,
        category=category,
        method=method,
        mounts=found.mounts,
        is_writable=is_in_data or any(mount.is_writable for mount in found.mounts),
        exists=found.exists,
        links=found.links,
        obstacle=obstacle,
        owner=_owner(source, facts) if category is Category.OTHER_PROJECT else "",
    )


def _category(source: str, parent: Entry | None, facts: ProjectFacts) -> Category:
    found = facts.sources[source]
    is_project_folder = source == facts.folder
    if found.zone is Zone.NO_DATA:
        return Category.NO_DATA
    if source in facts.excluded:
        return Category.PROJECT_FOLDER if is_project_folder else Category.EXCLUDED
    if found.doubtful_link and (parent is None or parent.method is Method.NONE):
        return Category.BEHIND_LINK
    if found.kind is Kind.VOLUME and not found.mounts:
        return Category.WRITABLE if found.has_files and facts.purpose is Purpose.BACKUP else Category.UNUSED
    if found.kind is Kind.VOLUME and facts.purpose is Purpose.EXPORT:
        return Category.WRITABLE
    if any(mount.label is Label.LEAVE_OUT for mount in found.mounts):
        return Category.LEFT_OUT
    if found.zone is Zone.SYSTEM and source not in facts.files:
        return Category.PROJECT_FOLDER if is_project_folder else Category.SYSTEM
    if found.zone is Zone.ORDINARY and any(mount.is_writable for mount in found.mounts):
        return Category.PARTIAL_FILE if found.companion else Category.WRITABLE
    inherited = parent.category if parent and parent.category in _INHERITED and parent.obstacle is None else None
    if source in facts.files and inherited in (None, Category.PROJECT_FOLDER):
        return Category.PROJECT_FILE
    if inherited is not None:
        return inherited
    if is_project_folder:
        return Category.PROJECT_FOLDER
    # A single file, such as a secret, is small, and the project cannot start without it.
    if found.kind is not Kind.FILE and _owner(source, facts):
        return Category.OTHER_PROJECT
    return Category.READ_ONLY


def _owner(source: str, facts: ProjectFacts) -> str:
    """Return the other project whose backup has a source, or ""."""
    return next((facts.foreign[path] for path in (source, *folders_above(source)) if path in facts.foreign), "")
