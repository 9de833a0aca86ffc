"""The index of a backup: a file in restic's snapshot that says what the others are, and what else a project needs."""

from collections.abc import Iterator
from typing import Any, Literal, NamedTuple

import msgspec

from engine.formats.project.inventory import Entry, Inventory, Kind, Method

INDEX_NAME, IMAGES_NAME = "docker-backup.json", "docker-backup-images.tar"
"""The index, and beside it the archive of the images that no registry has."""


class Image(msgspec.Struct, frozen=True, kw_only=True):
    """An image that the project runs.

    Attributes:
        names: The names by which the project uses it.
        digest: `REPOSITORY@DIGEST`, or "" if the image is in the archive.
    """

    image_id: str
    names: list[str]
    digest: str
    platform: str


class Container(msgspec.Struct, frozen=True, kw_only=True):
    """A container of the project.

    Attributes:
        service: Its service in the Compose file, or "".
        anonymous: The anonymous volume at each path.
        inspected: The output of `docker inspect`.
        saved: The engine's `SavedContainer`, from which it creates the container again. Version 2 lacks it.
    """

    name: str
    service: str
    image_id: str
    anonymous: dict[str, str]
    inspected: dict[str, Any]
    saved: dict[str, Any] = {}

    @property
    def blueprint(self) -> Any:
        return self.saved.get("Blueprint")


class SavedVolume(msgspec.Struct, frozen=True, kw_only=True):
    """A volume with files in the backup.

    Attributes:
        path: Where its files were on the host, and so where they are in the snapshot.
        settings: The body of the request that creates it.
    """

    path: str
    settings: dict[str, Any]


class Deployment(msgspec.Struct, frozen=True, kw_only=True):
    """How Compose was called for a project. Paths are absolute, and may contain symbolic links.

    Attributes:
        env_files: The files that `--env-file` has named.
    """

    folder: str
    files: tuple[str, ...] = ()
    env_files: tuple[str, ...] = ()


class Owner(NamedTuple):
    uid: int
    gid: int
    mode: int


class Index(msgspec.Struct, frozen=True, kw_only=True):
    """The content of INDEX_NAME.

    Attributes:
        deployment: None if the project's Compose files were not on its host.
        volumes: The volumes with saved files, by their names.
        digests: The SHA-256 of each Compose file and env file, by its real path.
        parents: The owner and the mode of each folder above a saved path or a link.
        shared: The paths inside saved folders that belong to other projects, each with the name of that project.
        writable_folders: The real paths that containers of any project could write.
        repository_paths: The real paths of a local repository and of restic's cache, which are never saved.
        networks: The body of the request that creates each network. Version 2 has only the external ones.
        external_volumes: The body of the request for each volume without saved files.
        mount_points: The host's mount points at, above or below the saved paths.
        unsaved: What the project needs and the backup lacks, each with the reason.
        lost: The sources whose earlier data only the backups of former groups have, unless the user has accepted that.
    """

    version: Literal[2, 3] = 3
    inventory: Inventory
    deployment: Deployment | None
    volumes: dict[str, SavedVolume] = {}
    digests: dict[str, str] = {}
    parents: dict[str, Owner] = {}
    shared: dict[str, str] = {}
    writable_folders: list[str] = []
    repository_paths: list[str] = []
    images: list[Image] = []
    containers: list[Container] = []
    networks: dict[str, dict[str, Any]] = {}
    external_volumes: dict[str, dict[str, Any]] = {}
    mount_points: list[str] = []
    unsaved: list[str] = []
    lost: list[str] = []

    @property
    def project(self) -> str:
        return self.inventory.project

    def path_of(self, entry: Entry) -> str:
        """Return where the files of a saved entry are in the snapshot."""
        return self.volumes[entry.source].path if entry.kind is Kind.VOLUME else entry.source


def saved_trees(inventory: Inventory) -> list[Entry]:
    """Return the entries that a backup saves, and that a restore writes or keeps one by one."""
    trees = (*inventory.trees(Method.SNAPSHOT), *inventory.trees(Method.COPY))
    return sorted((tree for tree in trees if tree.exists), key=lambda tree: tree.source)


def saved_links(inventory: Inventory) -> Iterator[tuple[str, str]]:
    """Yield the path and the target of each symbolic link on the way to something that is saved."""
    for entry in inventory:
        if entry.method is not Method.NONE and entry.exists:
            yield from entry.links.items()
