"""Makes one backup. The engine takes the snapshot and records the end; this client gives all parts to restic."""

from __future__ import annotations

import os
import stat
import tempfile
import threading
from argparse import Namespace
from collections.abc import Iterator, Mapping
from contextlib import closing, suppress
from typing import IO, Any

import msgspec

from engine.cli.plugins import compose_model
from engine.cli.plugins.backup import objects
from engine.cli.plugins.backup.index import DATA, FILES, IMAGES, Index, Tree, decode_index, is_volume
from engine.cli.plugins.backup.layout import Layout
from engine.cli.plugins.backup.project_files import find_files
from engine.cli.plugins.backup.restic import Restic
from engine.cli.plugins.backup.single_files import CHUNK_BYTES, write_archive
from engine.cli.plugins.client import Client, CommandError, ConnectionLostError, Query
from engine.cli.plugins.compose import Compose
from engine.cli.plugins.output import print_warnings, say
from engine.cli.plugins.projects import first_containers, projects_in_folder
from engine.lib.gocompat.units import human_size


class Backup:
    """One run for a project. Methods raise CommandError and OSError.

    Attributes:
        run_id: The engine's name for the run, once it has begun.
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
        self._digests: dict[str, str] | None = None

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
            "Excluded": list(map(os.path.abspath, self._arguments.exclude)),
            "Every": every_ns,
        }
        return closing(self._client.messages("POST", f"/backups/{self.project}/run", document=request))

    def save(self, messages: Iterator[Mapping[str, Any]], data_root: str) -> str:
        """Store all parts, and return the id of the backup."""
        with tempfile.TemporaryFile() as singles:
            layout, sources, snapshot = self._await_snapshot(messages, singles, data_root)
            layout.name_inactive(self._compose.model_of_all_profiles(), self._services)
            digests = self._digests or write_archive(layout.singles, singles)
            index = self._describe(layout, sources, digests)
            self._announce(layout, index)
            # The images are first, because an upgrade may remove them.
            if whole := [image.image_id for image in index.images if not image.digest]:
                index.archives[IMAGES] = self._save_response(IMAGES, "/images/get", {"names": whole})
            if digests:
                index.archives[FILES] = self._restic.save_stream(self._restic.path_of(FILES), singles)
        if snapshot:
            query = {"project": self.project, "name": snapshot}
            index.archives[DATA] = self._save_response(DATA, "/snapshots/export", query)
        index.trees.extend(self._save_tree(name, path, layout) for name, path in layout.trees.items())
        with tempfile.TemporaryFile() as file:
            file.write(text := msgspec.json.format(msgspec.json.encode(index)))
            file.seek(0)
            decode_index(text)  # What a restore would refuse is no backup.
            return self._restic.save_stream(self._restic.index_path, file)[:8]

    def summary(self) -> str:
        total, added = human_size(self._restic.total_bytes), human_size(self._restic.added_bytes)
        return f"It has {total}, and has added {added} to the repository."

    def _await_snapshot(
        self, messages: Iterator[Mapping[str, Any]], singles: IO[bytes], data_root: str
    ) -> tuple[Layout, Mapping[str, Any], str]:
        """Return the layout, the engine's `Sources`, and the name of the snapshot."""
        for message in messages:
            if "Run" in message:
                self.run_id = message["Run"]
            elif "Status" in message:
                say(message["Status"])
            elif "Sources" in message:  # It comes again if an upgrade has begun meanwhile.
                sources = message["Sources"]
                layout = Layout(self._client, self._files, sources, self._arguments.exclude, data_root)
                self._digests = None
            elif "Paused" in message:
                self._digests = write_archive(layout.singles, singles)
                self._client.json("POST", f"/backups/{self.project}/continue", {"run": self.run_id})
            elif "Snapshot" in message:
                return layout, sources, message["Snapshot"]
        raise ConnectionLostError("The connection to the engine was lost.")

    def _describe(self, layout: Layout, sources: Mapping[str, Any], digests: dict[str, str]) -> Index:
        """Return the index, which has no parts yet."""
        client = self._client
        saved = {*layout.data, *layout.trees}
        containers = [objects.describe_container(client, container_id, saved) for container_id in sources["Containers"]]
        names = {service["Image"] for service in self._services.values()}
        present = {name: objects.id_of_image(client, name) for name in names}
        profiles = self._arguments.profile or os.environ.get("COMPOSE_PROFILES", "").split(",")
        networks = objects.describe_networks(client, self._model)
        return Index(
            version=1,
            project=self.project,
            folder=self._files.folder,
            compose_files=self._files.named,
            env_files=list(map(os.path.abspath, self._arguments.env_file)),
            profiles=list(filter(None, profiles)),
            archives={},
            data=layout.data,
            trees=[],
            files=digests,
            images=objects.describe_images(client, containers, self._services, sources["HeldImages"]),
            containers=containers,
            networks=networks,
            fixed_subnets=objects.with_fixed_subnets(networks, containers),
            volumes=objects.describe_volumes(client, self._model, saved),
            differences=list(objects.differences(containers, self._services, present, sources["HeldImages"])),
            unsaved=layout.unsaved,
        )

    def _announce(self, layout: Layout, index: Index) -> None:
        lists = {
            "From one snapshot": layout.data,
            "Copied while in use": list(layout.trees),
            "Single files": layout.singles,
            "Images by digest": [image.digest for image in index.images if image.digest],
            "Whole images": [(image.names or [image.image_id])[0] for image in index.images if not image.digest],
            "Not saved": layout.unsaved,
        }
        for title, names in lists.items():
            if names:
                say(f"{title}: {', '.join(names)}.")
        print_warnings(index.differences)

    def _save_tree(self, name: str, path: str, layout: Layout) -> Tree:
        before = os.stat(path)
        part = self._restic.save_folder(path, layout.left_out_of(path))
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
