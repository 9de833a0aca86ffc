"""Makes one backup. The engine takes the snapshot and records the end; this client gives all parts to restic."""

from __future__ import annotations

import os
import stat
import tempfile
import threading
from argparse import Namespace
from collections.abc import Iterator, Mapping
from contextlib import closing, suppress
from typing import Any

import msgspec

from engine.cli.plugins import compose_model
from engine.cli.plugins.backup import objects
from engine.cli.plugins.backup.index import DATA, FILES, IMAGES, Index, Tree, decode_index, is_volume
from engine.cli.plugins.backup.parts import Parts, inactive_binds, parts_of
from engine.cli.plugins.backup.project_files import find_files
from engine.cli.plugins.backup.restic import Restic
from engine.cli.plugins.backup.single_files import CHUNK_BYTES, write_archive
from engine.cli.plugins.client import Client, CommandError, ConnectionLostError, Query
from engine.cli.plugins.compose import Compose
from engine.cli.plugins.output import print_warnings, say
from engine.cli.plugins.projects import first_containers, projects_in_folder
from engine.formats.project.inventory import Inventory, Kind, Method
from engine.formats.project.listing import describe, with_reason
from engine.lib.files import has_entry
from engine.lib.gocompat.units import human_size


class Backup:
    """One run for a project. Methods raise CommandError and OSError.

    Attributes:
        run_id: The engine's name for the run, once it has begun.
        undecided: What the backup lacks until the user decides about it, each with the choices.
    """

    def __init__(self, client: Client, arguments: Namespace) -> None:
        self._client = client
        self._arguments = arguments
        self._compose = Compose(client, arguments)
        self._model = self._compose.model()
        self.project: str = self._model["name"]
        deployed = () if arguments.project_name else projects_in_folder(client, arguments)
        if deployed and not first_containers(client, self.project):
            raise CommandError(f"The project in this folder has the name {deployed[0]}: add `-p {deployed[0]}`.")
        self.run_id = ""
        self._restic = Restic(self.project)
        self.undecided: list[str] = []

    def start(self, every_ns: int) -> Any:
        """Check what needs no snapshot, and return the engine's messages. The run lasts until they are closed."""
        self._files = find_files(self._compose, self._arguments)
        if waiting := objects.services_with_placeholders(self._client, self.project) & self._model["services"].keys():
            raise CommandError(f"{min(waiting)} was restored, but not started yet. Start the project first.")
        self._restic.check_access()
        overrides = compose_model.namespace_overrides(self._model, first_containers(self._client, self.project))
        self._services: Mapping[str, Any] = compose_model.services(
            self._model, self._compose.hashes(self.project, overrides)
        )
        for name, service in self._services.items():  # A service may have no container that shows them.
            service["Mounts"] |= compose_model.secret_mounts(self._model, name)
        request = {
            "Services": self._services,
            "Folder": self._files.folder,
            "Files": self._files.compose,
            "Excluded": list(map(self._excluded_source, self._arguments.exclude)),
            "Every": every_ns,
        }
        return closing(self._client.messages("POST", f"/backups/{self.project}/run", document=request))

    def _excluded_source(self, value: str) -> str:
        is_volume_name = "/" not in value and not has_entry(value) and objects.find(self._client, "volumes", value)
        return value if is_volume_name else os.path.abspath(value)

    def save(self, messages: Iterator[Mapping[str, Any]]) -> str:
        """Store all parts, and return the id of the backup."""
        survey, snapshot = self._await_snapshot(messages)
        inventory = msgspec.convert(survey["Inventory"], Inventory)
        self.undecided = survey["Undecided"]
        parts = parts_of(self._client, inventory, self._files)
        unknown = list(inactive_binds(inventory, self._compose.model_of_all_profiles(), self._services))
        if self._files.has_includes():
            unknown.append(f"files outside {self._files.folder} that `include` or `extends` name")
        with tempfile.TemporaryFile() as singles:
            digests = write_archive(parts.singles, singles)
            index = self._describe(inventory, parts, survey, digests)
            index.unsaved.extend(unknown)
            self._announce(inventory, index, unknown)
            # The images are first, because an upgrade may remove them.
            if whole := [image.image_id for image in index.images if not image.digest]:
                index.archives[IMAGES] = self._save_response(IMAGES, "/images/get", {"names": whole})
            if digests:
                index.archives[FILES] = self._restic.save_stream(self._restic.path_of(FILES), singles)
        if snapshot:
            query = {"project": self.project, "name": snapshot}
            index.archives[DATA] = self._save_response(DATA, "/snapshots/export", query)
        index.trees.extend(self._save_tree(name, path, parts) for name, path in parts.trees.items())
        with tempfile.TemporaryFile() as file:
            file.write(text := msgspec.json.format(msgspec.json.encode(index)))
            file.seek(0)
            decode_index(text)  # What a restore would refuse is no backup.
            return self._restic.save_stream(self._restic.index_path, file)[:8]

    def summary(self) -> str:
        total, added = human_size(self._restic.total_bytes), human_size(self._restic.added_bytes)
        return f"It has {total}, and has added {added} to the repository."

    def _await_snapshot(self, messages: Iterator[Mapping[str, Any]]) -> tuple[Mapping[str, Any], str]:
        """Return the engine's message with the inventory, and the name of the snapshot."""
        for message in messages:
            if "Run" in message:
                self.run_id = message["Run"]
            elif "Status" in message:
                say(message["Status"])
            elif "Inventory" in message:  # It comes again if an upgrade has begun meanwhile.
                survey = message
            elif "Snapshot" in message:
                return survey, message["Snapshot"]
        raise ConnectionLostError("The connection to the engine was lost.")

    def _describe(
        self, inventory: Inventory, parts: Parts, survey: Mapping[str, Any], digests: dict[str, str]
    ) -> Index:
        """Return the index, which has no parts yet."""
        client = self._client
        data = [tree for tree in inventory.trees(Method.SNAPSHOT) if tree.exists]
        saved = {*(tree.source for tree in data), *parts.trees}
        links = (entry.links for entry in inventory if entry.method is not Method.NONE)
        containers = [objects.describe_container(client, container_id, saved) for container_id in survey["Containers"]]
        names = {service["Image"] for service in self._services.values()}
        present = {name: objects.id_of_image(client, name) for name in names}
        profiles = self._arguments.profile or os.environ.get("COMPOSE_PROFILES", "").split(",")
        networks = objects.describe_networks(client, self._model)
        return Index(
            version=1,
            project=self.project,
            folder=os.path.realpath(self._files.folder),
            compose_files=self._files.named,
            env_files=list(map(os.path.abspath, self._arguments.env_file)),
            profiles=list(filter(None, profiles)),
            archives={},
            data=[tree.source for tree in data],
            data_files=[tree.source for tree in data if tree.kind is Kind.FILE],
            links={path: target for found in links for path, target in found.items()},
            trees=[],
            files=digests,
            images=objects.describe_images(client, containers, self._services, survey["HeldImages"]),
            containers=containers,
            networks=networks,
            fixed_subnets=objects.with_fixed_subnets(networks, containers),
            volumes=objects.describe_volumes(client, self._model, saved),
            differences=list(objects.differences(containers, self._services, present, survey["HeldImages"])),
            unsaved=list(map(with_reason, inventory.unsaved())),
        )

    def _announce(self, inventory: Inventory, index: Index, unknown: list[str]) -> None:
        for sentence in describe(inventory):
            say(sentence)
        lists = {
            "Also not saved": unknown,
            "Images by digest": [image.digest for image in index.images if image.digest],
            "Whole images": [(image.names or [image.image_id])[0] for image in index.images if not image.digest],
        }
        for title, names in lists.items():
            if names:
                say(f"{title}: {', '.join(names)}.")
        print_warnings(index.differences)

    def _save_tree(self, name: str, path: str, parts: Parts) -> Tree:
        before = os.stat(path)
        part = self._restic.save_folder(path, parts.holes[name])
        if not os.path.samestat(before, os.stat(path)):
            raise CommandError(f"The folder {path} was exchanged while it was copied.")
        labels = self._client.json("GET", f"/volumes/{name}")["Labels"] if is_volume(name) else None
        mode = stat.S_IMODE(before.st_mode)
        return Tree(
            source=name, path=path, part=part, uid=before.st_uid, gid=before.st_gid, mode=mode, labels=labels or {}
        )

    def _save_response(self, archive: str, path: str, query: Query) -> str:
        """Store a response of the engine. restic takes one that was cut off for complete, so that is checked here."""
        failures: list[Exception] = []
        read_fd, write_fd = os.pipe()

        def copy() -> None:
            with suppress(BrokenPipeError), open(write_fd, "wb") as pipe:
                try:
                    with self._client.request("GET", path, query) as response:
                        while chunk := response.read1(CHUNK_BYTES):
                            pipe.write(chunk)
                except Exception as error:
                    failures.append(error)

        thread = threading.Thread(target=copy, daemon=True)
        with open(read_fd, "rb") as source:
            thread.start()
            part = self._restic.save_stream(self._restic.path_of(archive), source)
        thread.join()
        if failures:
            raise CommandError(f"The engine has not given all of {archive}: {failures[0]}") from failures[0]
        return part
