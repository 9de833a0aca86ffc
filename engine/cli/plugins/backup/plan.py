"""Decides where a restore writes each part of a backup, and why it must not. It changes nothing."""

from __future__ import annotations

import hashlib
import json
import os
import shlex
from argparse import Namespace
from collections.abc import Collection, Iterator, Mapping
from typing import Any

from engine.cli.plugins.backup import objects
from engine.cli.plugins.backup.index import Index, innermost, is_volume, is_within, moved
from engine.cli.plugins.client import Client, CommandError
from engine.cli.plugins.projects import COMPOSE, containers_with
from engine.lib.files import has_entry, is_directory, is_file, is_link, names_in


def identity_of(folder: str) -> str:
    """Return what tells a folder from another one at the same path, also after a boot; "" if there is none."""
    return f"{os.statvfs(folder).f_fsid}:{os.stat(folder).st_ino}" if is_directory(folder) else ""


class RestorePlan:
    """The places of one restore. The constructor raises CommandError.

    Attributes:
        target: The project's folder.
        places: Where each volume, folder and single file of the backup goes; "" if the user keeps it as it is.
        paths: The places on the host, and the paths that the user keeps. Each belongs to one of the sources only.
        key: Stands for the backup and these places.
        is_repeated: The engine has an unfinished restore with that key.
        has_data: That restore has imported the snapshot, and its volumes and folders are still there.
    """

    def __init__(self, client: Client, index: Index, backup_id: str, arguments: Namespace) -> None:
        self._client = client
        self._index = index
        self._arguments = arguments
        self._chosen = dict(map(_parse_folder, arguments.folder))
        sources = [*index.data, *(tree.source for tree in index.trees), *index.files]
        if unknown := sorted({*self._chosen, *arguments.volume}.difference(sources, index.volumes)):
            raise CommandError(f"The backup has no {unknown[0]}. It has: {', '.join([*sources, *index.volumes])}.")
        if arguments.to:
            self._chosen.setdefault(index.folder, os.path.abspath(arguments.to))
        self.target = os.path.realpath(arguments.to or self._chosen.get(index.folder) or index.folder)
        self._moves = {old: new for old, new in self._chosen.items() if new} | {index.folder: self.target}
        self.places = {source: self._place_of(source) for source in sources}
        self.paths = [self.places[source] or self.path_of(source) for source in sources if not is_volume(source)]
        if len(self.places) < len(sources) or len(set(self.paths)) < len(self.paths):
            raise CommandError("Two parts of the backup would go to the same place.")
        self.key = hashlib.sha256(json.dumps([backup_id, self.places]).encode()).hexdigest()
        answer = client.post_json(f"/backups/{index.project}/check", {"Paths": self.paths})
        self._system_paths: Collection[str] = answer["SystemPaths"]
        self.is_repeated = answer["Key"] == self.key
        self._claimed: Mapping[str, str] = answer["Folders"] if self.is_repeated else {}
        self.has_data = self.is_repeated and answer["HasData"] and all(map(self._is_imported, self.written(index.data)))

    def path_of(self, source: str) -> str:
        """Return the real path that a path of the backup has here. It moves with the folders above it."""
        old = innermost(source, self._moves)
        return os.path.realpath(moved(source, old, self._moves[old]) if old else source)

    def _place_of(self, source: str) -> str:
        if self._chosen.get(source) == "":
            return ""
        return source if is_volume(source) else self.path_of(source)

    def written(self, sources: Collection[str]) -> list[str]:
        """Return the places of those sources that the user does not keep."""
        return list(filter(None, map(self.places.get, sources)))

    def missing(self, kind: str, settings: Mapping[str, Any]) -> list[str]:
        """Return the external networks or volumes that are to be created."""
        wanted = (name for name in settings if self._chosen.get(name) != "")
        return [name for name in wanted if objects.find(self._client, kind, name) is None]

    def needing_consent(self) -> dict[str, str]:
        """Return the option that allows each place which only the backup has chosen, by a description of that place."""
        index = self._index
        options = {}
        # Programs load their settings and plugins from hidden folders.
        is_target_allowed = index.folder in self._chosen or "/." not in self.target
        for source, place in self.places.items():
            if is_volume(source):
                is_own = source.startswith(f"{index.project}_") or objects.is_anonymous(source)
                if place and not is_own and source not in self._arguments.volume:
                    options[f"the volume {source}"] = f"--volume {source}"
            elif place and source not in self._chosen and not (is_target_allowed and is_within(place, self.target)):
                options[place] = f"--folder {shlex.quote(source)}"
        for name in self.missing("volumes", index.volumes):
            if name not in self._arguments.volume:
                options[f"the volume {name}"] = f"--volume {name}"
        return options

    def refusals(self) -> Iterator[str]:
        """Yield each reason against the restore, with its remedy."""
        index = self._index
        if not self.is_repeated and containers_with(self._client, f"{COMPOSE}project={index.project}"):
            yield f"The project {index.project} exists. Remove it first, with `docker compose -p {index.project} down`."
        for image in index.images:
            for name in image.names:
                if (other_id := objects.id_of_image(self._client, name)) not in ("", image.image_id):
                    yield self._about_image_name(name, other_id)
        for source, place in self.places.items():
            if place and not (self.has_data and source in index.data):
                problem = self._about_volume(source) if is_volume(source) else self._about_path(source, place)
                yield from filter(None, [problem])

    def _about_image_name(self, name: str, image_id: str) -> str:
        problem = f"The name {name} means another image here."
        rows = self._client.json("GET", "/containers/json", {"all": True})
        users = sorted(row["Names"][0].removeprefix("/") for row in rows if row["ImageID"] == image_id)
        if not users:
            return f"{problem} Free it with `docker rmi --force {name}`."
        aside = f"before-restore:{image_id.removeprefix('sha256:')[:12]}"
        return (
            f"{problem} Free it with `docker tag {name} {aside} && docker rmi {name}`. When this project has started, "
            f"give it back with `docker tag {aside} {name}`, or Compose gives {', '.join(users)} the backup's image."
        )

    def _about_volume(self, name: str) -> str:
        if (volume := objects.find(self._client, "volumes", name)) is None:
            return ""
        if self.is_repeated and name not in self._index.data and self._is_free(os.path.realpath(volume["Mountpoint"])):
            return ""
        return (
            f"The volume {name} exists. Remove it with `docker volume rm {name}`, or keep it with `--folder {name}=`."
        )

    def _about_path(self, source: str, place: str) -> str:
        option = f"--folder {shlex.quote(source)}="
        if place in self._system_paths:
            return f"{place} is a system path. Choose another one with `{option}NEW`, or leave it out with `{option}`."
        if source in self._index.files:
            is_free = not has_entry(place) or (is_file(place) and _digest_of(place) == self._index.files[source])
            problem = "exists, and differs from the backup"
        elif source in self._index.data_files:
            is_free = not has_entry(place) or (is_file(place) and not os.stat(place).st_size)
            problem = "exists"
        else:
            is_free = not has_entry(place) or (
                is_directory(place) and (not names_in(place) if source in self._index.data else self._is_free(place))
            )
            problem = "is not empty"
        return "" if is_free else f"{place} {problem}. Move it away, or keep it as it is with `{option}`."

    def _is_imported(self, place: str) -> bool:
        if is_volume(place):
            return objects.find(self._client, "volumes", place) is not None
        return is_file(place) or self._claimed.get(place) == identity_of(place)

    def _is_free(self, folder: str) -> bool:
        """Return whether this restore has taken a folder, or it has no files except in the places of other sources.

        Empty directories do not count, because a new disk has `lost+found`, and may be mounted inside the folder.
        """
        if self._claimed.get(folder) == identity_of(folder):
            return True
        paths = (f"{folder}/{name}" for name in names_in(folder))
        return all(
            path in self.paths or (not is_link(path) and is_directory(path) and self._is_free(path)) for path in paths
        )


def _parse_folder(option: str) -> tuple[str, str]:
    """Read `--folder PATH`, `OLD=NEW` or `OLD=`."""
    old, new = option.rsplit("=", 1) if "=" in option else (option, option)
    if "/" not in old and new:
        raise CommandError(f"--folder needs the full path that the folder had: {option}")
    return os.path.abspath(old) if "/" in old else old, new and os.path.abspath(new)


def _digest_of(path: str) -> str:
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
