"""The index of a backup: a file in restic's snapshot that says what the others are, and what else a project needs."""

from collections.abc import Iterator
from typing import Any, Literal, NamedTuple

import msgspec

from engine.cli.plugins.client import CommandError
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
    """A container of a service.

    Attributes:
        anonymous: The anonymous volume at each path.
        inspected: The output of `docker inspect`, for people. A restore reads only which other containers it needs.
    """

    name: str
    service: str
    number: str
    image_id: str
    anonymous: dict[str, str]
    inspected: dict[str, Any]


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
        files: The Compose files that `-f` must name; none if Compose finds them by itself.
        env_files: The files that `--env-file` must name.
        owner_variables: `HOME` and `USER` of the Compose file's owner, if `docker backup --all` has found them.
    """

    folder: str
    files: list[str] = []
    env_files: list[str] = []
    profiles: list[str] = []
    owner_variables: dict[str, str] = {}

    def options(self, project: str = "") -> list[str]:
        """Return the options for a Compose that runs in `folder`. They name the project unless that is ""."""
        words = ["-p", project] if project else []
        if self.files:
            words += ("--project-directory", self.folder)
        for option, values in (("-f", self.files), ("--env-file", self.env_files), ("--profile", self.profiles)):
            words += (word for value in values for word in (option, value))
        return words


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
        networks: The body of the request that creates each external network.
        external_volumes: The body of the request for each external volume without saved files.
        fixed_subnets: The external networks that cannot be given another subnet.
        differences: Sentences about the containers that did not match the Compose files, or could write them.
        unsaved: What the project needs and the backup lacks, each with the reason.
        has_doubtful_files: The backup has not read the Compose files, so a container may have put anything into them.
    """

    version: Literal[2] = 2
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
    fixed_subnets: list[str] = []
    differences: list[str] = []
    unsaved: list[str] = []
    has_doubtful_files: bool = False

    @property
    def project(self) -> str:
        return self.inventory.project

    @property
    def joins_other_projects(self) -> bool:
        """Whether a container uses the namespace of one that is not in this project, as behind a VPN container."""
        own = {f"container:{container.inspected['Id']}" for container in self.containers}
        hosts = (container.inspected["HostConfig"] for container in self.containers)
        modes = {host.get(key, "") for host in hosts for key in ("NetworkMode", "PidMode", "IpcMode")}
        return any(mode.startswith("container:") for mode in modes - own)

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


def decode_index(text: bytes) -> Index:
    """Return the index. Raises CommandError unless the text is a well-formed index."""
    try:
        return msgspec.json.decode(text, type=Index)
    except (ValueError, RecursionError) as error:
        raise CommandError(f"The index of the backup is not valid: {error}") from error
