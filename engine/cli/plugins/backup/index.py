"""The index of a backup, which names its parts.

Each part is a snapshot of restic. The index is stored last, so a backup exists exactly if its index does. A restore
trusts nothing in it: the types here only say what is well-formed.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import Annotated, Any, Literal

import msgspec

from engine.cli.plugins.client import CommandError

_NAME = r"[a-zA-Z0-9][a-zA-Z0-9_.-]{0,254}"
_PATH = r"(/(?!\.\.?(/|\Z))[^/\x00]+)+"
Name = Annotated[str, msgspec.Meta(pattern=rf"\A{_NAME}\Z")]
Path = Annotated[str, msgspec.Meta(pattern=rf"\A{_PATH}\Z")]
Source = Annotated[str, msgspec.Meta(pattern=rf"\A({_NAME}|{_PATH})\Z")]
"""The name of a volume, or the path of a folder."""
PartID = Annotated[str, msgspec.Meta(pattern=r"\A([0-9a-f]{8,64})?\Z")]
ImageID = Annotated[str, msgspec.Meta(pattern=r"\Asha256:[0-9a-f]{64}\Z")]
Reference = Annotated[str, msgspec.Meta(pattern=r"\A([a-zA-Z0-9\[][a-zA-Z0-9_.:/@\[\]-]*)?\Z")]
_Owner = Annotated[int, msgspec.Meta(ge=0, lt=(1 << 32) - 1)]

DATA, FILES, IMAGES = "data.tar", "files.tar", "images.tar"
"""The archives of the snapshot, of the single files, and of the images that no registry has."""


class Tree(msgspec.Struct, frozen=True, kw_only=True):
    """A folder or a volume that was copied as ordinary files.

    Attributes:
        path: Where its files are in the part. restic's archive lacks that folder itself, hence its owner and mode.
        labels: The labels of a volume.
    """

    source: Source
    path: Path
    part: PartID
    uid: _Owner
    gid: _Owner
    mode: Annotated[int, msgspec.Meta(ge=0, le=0o7777)]
    labels: dict[str, str] = {}


class Image(msgspec.Struct, frozen=True, kw_only=True):
    """An image that the project runs.

    Attributes:
        names: The names by which the project uses it.
        digest: `REPOSITORY@DIGEST`, or "" if the image is in the archive.
    """

    image_id: ImageID
    names: list[Reference]
    digest: Reference
    platform: Reference


class Container(msgspec.Struct, frozen=True, kw_only=True):
    """A container of a service.

    Attributes:
        anonymous: The anonymous volume at each path.
        inspected: The output of `docker inspect`, for people. A restore does not use it.
    """

    name: Name
    service: str
    number: str
    image_id: ImageID
    anonymous: dict[str, Name]
    inspected: dict[str, Any]


class Index(msgspec.Struct, frozen=True, kw_only=True):
    """`PROJECT.json`.

    Attributes:
        compose_files: The files that the user has named; none if Compose finds them by itself.
        env_files: The files that `--env-file` has named.
        archives: The part of each archive that the backup has.
        data: The volumes and folders in the archive of the snapshot.
        data_files: The single files among them.
        links: The target of each symbolic link in the path of something that is saved, by the link's path.
        files: The SHA-256 of each single file.
        networks: The body of the request that creates each external network.
        volumes: The body of the request for each external volume without saved files.
        differences: Sentences about the containers that did not match the Compose files.
        unsaved: What the project mounts and the backup lacks, each with the reason.
        fixed_subnets: The external networks that cannot be given another subnet.
    """

    version: Literal[1]
    project: Name
    folder: Path
    compose_files: list[Path]
    env_files: list[Path]
    profiles: list[Name]
    archives: dict[str, PartID]
    data: list[Source]
    trees: list[Tree]
    files: dict[Path, str]
    images: list[Image]
    containers: list[Container]
    networks: dict[str, dict[str, Any]]
    volumes: dict[Name, dict[str, Any]]
    differences: list[str]
    unsaved: list[str]
    fixed_subnets: list[str] = []
    data_files: list[Path] = []
    links: dict[Path, str] = {}


def decode_index(text: bytes) -> Index:
    """Return the index. Raises CommandError unless the text is a well-formed index."""
    try:
        return msgspec.json.decode(text, type=Index)
    except (ValueError, RecursionError) as error:
        raise CommandError(f"The index of the backup is not valid: {error}") from error


def is_volume(source: str) -> bool:
    return not source.startswith("/")


def is_within(path: str, outer: str) -> bool:
    return path == outer or path.startswith(f"{outer.rstrip('/')}/")


def innermost(path: str, folders: Iterable[str]) -> str:
    """Return the deepest of the folders that has a path, or ""."""
    return max((folder for folder in folders if is_within(path, folder)), key=len, default="")


def moved(path: str, old: str, new: str) -> str:
    """Return where a path is after a folder above it has moved."""
    return os.path.normpath(os.path.join(new, os.path.relpath(path, old)))
