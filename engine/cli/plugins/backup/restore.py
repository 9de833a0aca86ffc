"""Restores one backup.

The engine gives the project no containers until the last step, and records what was written, so that the same command
can be repeated.
"""

from __future__ import annotations

import json
import os
import shlex
import sys
import tarfile
import time
from argparse import Namespace
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import IO, Any

from engine.cli.plugins.backup import objects
from engine.cli.plugins.backup.index import DATA, FILES, IMAGES, Image, Tree, decode_index, is_volume, is_within
from engine.cli.plugins.backup.plan import RestorePlan, identity_of
from engine.cli.plugins.backup.restic import Part, Restic
from engine.cli.plugins.backup.single_files import CHUNK_BYTES
from engine.cli.plugins.backup.unpack import opened_folder, unpack_files, unpack_tree
from engine.cli.plugins.client import Client, CommandError, ForbiddenError
from engine.cli.plugins.output import print_warnings, say
from engine.cli.plugins.projects import COMPOSE, containers_with
from engine.lib.files import has_entry, is_directory

INDEX_BYTES_MAX = 64 << 20
VOLUME_S = 30
"""How long the engine may take to make the folder of a new volume."""


class Restore:
    """One run. The constructor reads the backup's index. All methods raise CommandError and OSError."""

    def __init__(self, client: Client, arguments: Namespace) -> None:
        self._client = client
        self._project: str = arguments.project
        self._restic = Restic(self._project)
        self._missing_images: list[Image] = []
        stored = self._restic.parts()
        listing = f"`restic snapshots --path {self._restic.index_path}` lists the backups"
        indexes = [part for part in stored if list(part.paths) == [self._restic.index_path]]
        wanted = "" if arguments.backup == "latest" else arguments.backup
        if not (chosen := [part for part in indexes if part.ids[0].startswith(wanted)]):
            raise CommandError(f"The repository has no such backup of {self._project}; {listing}.")
        self._backup = chosen[-1]
        with self._restic.reading(self._backup, self._restic.index_path) as file:
            self._index = decode_index(file.read(INDEX_BYTES_MAX))
        if self._index.project != self._project:
            raise CommandError(f"The backup is of the project {self._index.project}, not of {self._project}.")
        self._archives = _find_parts(self._index.archives, stored)
        self._trees = _find_parts({tree.source: tree.part for tree in self._index.trees}, stored)
        needed = {DATA: self._index.data, FILES: self._index.files, IMAGES: self._whole_images()}
        lost = [name for name, content in needed.items() if content and name not in self._archives]
        lost += (tree.source for tree in self._index.trees if tree.source not in self._trees)
        if lost:
            problem = f"The repository no longer has these parts of the backup: {', '.join(lost)}"
            raise CommandError(f"{problem}. Choose another one with --backup ID; {listing}.")
        self._plan = RestorePlan(client, self._index, self._backup.ids[0], arguments)

    def run(self) -> None:
        plan = self._plan
        for line in self._about():
            say(line)
        print_warnings(self._index.differences)
        problems = list(plan.refusals())
        if (options := plan.needing_consent()) and (problems or not _ask(list(options))):
            problems.append(f"To allow what is outside the project, add: {' '.join(options.values())}")
        if problems:
            raise CommandError("\n".join(["The restore has not begun.", *problems]))
        self._claim([])
        try:
            self._write()
        except (tarfile.TarError, ValueError, OverflowError) as error:
            raise CommandError(f"A part of the backup is cut off or damaged: {error}") from error
        self._client.json("POST", f"/backups/{self._project}/finish", {"key": plan.key})
        restored = f"The files and data of {self._project} are" if self._missing_images else f"{self._project} is"
        say(f"{restored} restored. Timers, and daemon.json with its webhooks, are not part of a backup.")
        if self._index.unsaved:
            say(f"The backup does not have: {', '.join(self._index.unsaved)}.")
        if any(place not in ("", source) for source, place in plan.places.items()):
            say("Folders have moved. Check with `docker compose config` that the Compose file names their new places.")
        start = f"Start it with: cd {shlex.quote(plan.target)} && {self._up_command()}"
        if self._missing_images:
            raise CommandError("\n".join([*map(_advice_for_missing, self._missing_images), start]))
        say(start)

    def _whole_images(self) -> list[str]:
        return [image.image_id for image in self._index.images if not image.digest]

    def _about(self) -> Iterator[str]:
        index = self._index
        backup = self._backup
        when = f"{backup.time.astimezone():%Y-%m-%d %H:%M}"
        yield f"The backup {backup.ids[0][:8]} of {self._project} was made on {backup.host} at {when}. It restores:"
        for source, place in self._plan.places.items():
            kind = (
                "volume" if is_volume(source) else "file" if source in (*index.files, *index.data_files) else "folder"
            )
            where = "" if place == source else f" to {place}" if place else ": kept as it is"
            yield f"  {kind} {source}{where}"
        for path, target in self._missing_links().items():
            yield f"  link {path} to {target}"
        for image in index.images:
            yield f"  image {', '.join(image.names) or image.image_id} from {image.digest or 'the backup'}"
        for kind, settings in (("network", index.networks), ("volume", index.volumes)):
            for name in self._plan.missing(f"{kind}s", settings):
                shown = {key: value for key, value in settings[name].items() if value and key != "Labels"}
                yield f"  external {kind} {name}: {json.dumps(shown)}"

    def _write(self) -> None:
        index = self._index
        plan = self._plan
        for name in plan.missing("networks", index.networks):
            self._create_network(name)
        for name in plan.missing("volumes", index.volumes):
            self._client.post_json("/volumes/create", {**index.volumes[name], "Name": name})
        # An import needs empty folders, so the trees and files that lie in them come after it.
        if plan.written(index.data) and not plan.has_data:
            self._import_data()
        for tree in index.trees:
            if plan.places[tree.source]:
                self._restore_tree(tree)
        if files := {source: plan.places[source] for source in index.files if plan.places[source]}:
            with self._restic.reading(self._archives[FILES], self._restic.path_of(FILES)) as archive:
                unpack_files(archive, files, index.files)
        self._create_links()
        os.sync()
        # The images are last, so that a registry that has gone does not keep the data from its owner.
        self._restore_images()
        self._create_placeholders()

    def _missing_links(self) -> dict[str, str]:
        """Return the links that lead to a restored place, and that no restored folder has brought back."""
        places = [place for source, place in self._plan.places.items() if place == source]
        return {
            path: target
            for path, target in self._index.links.items()
            if not has_entry(path) and any(is_within(place, os.path.realpath(target)) for place in places)
        }

    def _create_links(self) -> None:
        for path, target in self._missing_links().items():
            with opened_folder(os.path.dirname(path)) as parent:
                os.symlink(target, os.path.basename(path), dir_fd=parent)

    def _create_network(self, name: str) -> None:
        """Create an external network. A project that was restored earlier may have been given its subnet."""
        settings = {**self._index.networks[name], "Name": name}
        try:
            self._client.post_json("/networks/create", settings)
        except ForbiddenError as error:  # Docker's status for a subnet that overlaps another
            problem = f"Another network has the subnet of the network {name}"
            if name in self._index.fixed_subnets:
                remedy = f"Remove that network, or create {name} yourself, and run this command again"
                raise CommandError(f"{problem}, whose addresses are fixed. {remedy}.\n{error}") from error
            self._client.post_json("/networks/create", settings | {"IPAM": None})
            print_warnings([f"{problem}, so it gets a new one. Check settings that name it, such as trusted proxies."])

    def _claim(self, folders: Sequence[str]) -> None:
        """Create folders, and let the engine record that they are this restore's."""
        identities = {}
        for folder in folders:
            with opened_folder(folder):
                identities[folder] = identity_of(folder)
        self._client.post_json(f"/backups/{self._project}/restore", {"Key": self._plan.key, "Folders": identities})

    def _restore_images(self) -> None:
        client = self._client
        say("Restoring the images.")
        if not all(objects.id_of_image(client, image_id) for image_id in self._whole_images()):
            with (
                self._restic.reading(self._archives[IMAGES], self._restic.path_of(IMAGES)) as archive,
                client.request("POST", "/images/load", {"unnamed": True}, _chunks(archive)) as response,
            ):
                for message in map(json.loads, response.read().splitlines()):
                    if "error" in message:
                        raise CommandError(f"The images cannot be loaded: {message['error']}")
        for image in self._index.images:
            if image.digest and not objects.pull(client, image):
                self._missing_images.append(image)
            else:
                objects.name_image(client, image)

    def _import_data(self) -> None:
        plan = self._plan
        data = self._index.data
        say("Restoring the data.")
        files = plan.written(self._index.data_files)
        self._claim([place for place in plan.written(data) if not is_volume(place) and place not in files])
        for file in files:
            with opened_folder(os.path.dirname(file)):
                pass
        query = {
            "project": self._project,
            "restore": plan.key,
            "folder": [f"{name}={plan.places[name]}" for name in data if not (is_volume(name) and plan.places[name])],
            "volume": list(filter(is_volume, plan.written(data))),
        }
        with self._restic.reading(self._archives[DATA], self._restic.path_of(DATA)) as archive:
            print_warnings(self._client.json("POST", "/snapshots/import", query, _chunks(archive))["Warnings"])

    def _restore_tree(self, tree: Tree) -> None:
        say(f"Restoring the files of {tree.source}.")
        folder = self._create_volume(tree) if is_volume(tree.source) else self._plan.places[tree.source]
        self._claim([folder])
        with self._restic.reading(self._trees[tree.source], tree.path) as archive:
            unpack_tree(archive, tree, folder, self._plan.paths)

    def _create_volume(self, tree: Tree) -> str:
        """Create a volume unless an earlier attempt has, and return its folder."""
        labels = {
            key: value for key, value in tree.labels.items() if key != f"{COMPOSE}project" or value == self._project
        }
        volume = self._client.post_json("/volumes/create", {"Name": tree.source, "Labels": labels})
        deadline = time.monotonic() + VOLUME_S
        while not is_directory(volume["Mountpoint"]):
            if time.monotonic() > deadline:
                raise CommandError(f"The engine has not created the folder of the volume {tree.source}.")
            time.sleep(0.05)
        return os.path.realpath(str(volume["Mountpoint"]))

    def _create_placeholders(self) -> None:
        rows: list[Any] = containers_with(self._client, f"{COMPOSE}project={self._project}")
        existing = {row["Names"][0].removeprefix("/") for row in rows}
        for container in self._index.containers:
            volumes = {path: name for path, name in container.anonymous.items() if name in self._plan.places}
            if volumes and container.name not in existing:
                objects.create_placeholder(self._client, self._project, container, volumes, self._plan.key)

    def _up_command(self) -> str:
        index = self._index
        plan = self._plan
        words = [] if os.path.basename(plan.target) == self._project else ["-p", self._project]
        if index.compose_files:
            words += ("--project-directory", plan.target)
        for option, paths in (("-f", index.compose_files), ("--env-file", index.env_files)):
            words += (word for path in paths for word in (option, plan.path_of(path)))
        words += (word for profile in index.profiles for word in ("--profile", profile))
        return f"{shlex.join(['docker', 'compose', *words])} up -d --pull never --no-build"


def _find_parts(ids: Mapping[str, str], stored: Sequence[Part]) -> dict[str, Part]:
    """Return the parts that exist, by their names. restic 0.14 reports only the beginning of an id."""
    return {
        name: part
        for name, prefix in ids.items()
        for part in stored
        if prefix and any(part_id.startswith(prefix) for part_id in part.ids)
    }


def _advice_for_missing(image: Image) -> str:
    tags = (f"docker tag {image.digest} {name}" for name in image.names if "@" not in name)
    return (
        f"The image {', '.join(image.names) or image.digest} cannot be pulled. If its registry needs an account, use "
        f"`docker login` and then `{' && '.join([f'docker pull {image.digest}', *tags])}`. Otherwise load a copy of "
        "it, or pull another image and name that in the Compose file."
    )


def _chunks(archive: IO[bytes]) -> Iterator[bytes]:
    return iter(partial(archive.read, CHUNK_BYTES), b"")


def _ask(places: Sequence[str]) -> bool:
    if not (sys.stdin.isatty() and sys.stdout.isatty()):
        return False
    say(f"These are outside the project: {', '.join(places)}.")
    print("Create them? [y/N] ", end="", flush=True)
    return sys.stdin.readline().strip().lower() in ("y", "yes")
