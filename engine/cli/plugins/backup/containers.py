"""Creates the networks and the containers of a restored project. Methods raise CommandError."""

import os
from collections.abc import Iterator
from typing import Any

from engine.cli.plugins.backup import objects
from engine.cli.plugins.backup.index import Container, Index
from engine.cli.plugins.backup.paths import innermost
from engine.cli.plugins.backup.plan import Layout, relocate
from engine.cli.plugins.client import Client, CommandError, ForbiddenError
from engine.cli.plugins.output import print_warnings
from engine.cli.plugins.projects import COMPOSE
from engine.formats.project.inventory import Kind, Method

PLACEHOLDER = "/dev/null/restored"
"""Begins the command of a container that only keeps the place and the anonymous volumes of another."""
_PATH_LABELS = [f"{COMPOSE}project.{name}" for name in ("working_dir", "config_files", "environment_file")]


class Containers:
    """The containers of one backup, with the paths that they have on this host."""

    def __init__(self, client: Client, index: Index, layout: Layout) -> None:
        self._client = client
        self._index = index
        self._layout = layout
        self._destinations = {p.entry.source: p.destination for p in layout.places if p.entry.kind is not Kind.VOLUME}
        saved = (entry for entry in index.inventory if entry.method is not Method.NONE)
        self._real_paths = {mount.source: entry.source for entry in saved for mount in entry.mounts}

    def source_here(self, source: str) -> str:
        """Return the source for a bind: the former path or the moved one, unless that misses the restored data."""
        path, real_path = relocate(self._layout.moves, source), self._real_paths.get(os.path.normpath(source), "")
        if not innermost(real_path, self._destinations):
            return path
        destination = relocate(self._destinations, real_path)
        return path if os.path.realpath(path) == destination else destination

    def about_moved_sources(self) -> Iterator[str]:
        """Yield a warning for each source that has changed, other than by the move of the project's folder."""
        folders = [self._index.deployment.folder] if self._index.deployment else []
        with_folder = {folder: relocate(self._layout.moves, folder) for folder in folders}
        for source in sorted(source for source in self._real_paths if source.startswith("/")):
            if (path := self.source_here(source)) not in (source, relocate(with_folder, source)):
                yield (
                    f"the data that was in {source} is now in {path}. "
                    f"Use the new path when you deploy {self._index.project} again."
                )

    def create_volume(self, name: str) -> None:
        """Create a volume of which the backup has only the settings."""
        settings = self._index.external_volumes[name]
        if folder := objects.bound_folder(settings["DriverOpts"]):
            settings = settings | {"DriverOpts": settings["DriverOpts"] | {"device": self.source_here(folder)}}
        self._client.post_json("/volumes/create", {**settings, "Name": name})

    def create_network(self, name: str, *, may_change_subnet: bool) -> None:
        settings = {**self._index.networks[name], "Name": name}
        try:
            self._client.post_json("/networks/create", settings)
        except ForbiddenError as error:  # Docker's status for a subnet that overlaps another
            problem = f"Another network already uses the subnet of the network {name}"
            if not may_change_subnet or self._has_fixed_addresses(name):
                remedy = f"Remove the other network, or create {name} yourself"
                raise CommandError(f"{problem}, and {name} must keep that subnet. {remedy}. {error}") from error
            self._client.post_json("/networks/create", settings | {"IPAM": None})
            print_warnings(
                [
                    f"{problem}, so {name} gets a new subnet. "
                    "Check any settings that contain the old subnet, such as trusted proxies."
                ]
            )

    def _has_fixed_addresses(self, network: str) -> bool:
        attachments = (
            found.inspected["NetworkSettings"]["Networks"].get(network, {}) for found in self._index.containers
        )
        has_addresses = any(any((attachment.get("IPAMConfig") or {}).values()) for attachment in attachments)
        return has_addresses or self._index.networks[network]["Driver"] != "bridge"

    def create(self, container: Container) -> None:
        blueprint, moves = container.blueprint, self._layout.moves
        if missing := [
            name for name in blueprint.get("Networks", ()) if not objects.find(self._client, "networks", name)
        ]:
            raise CommandError(f"It needs the network {missing[0]}.")
        labels: dict[str, str] = dict(blueprint["Config"].get("Labels") or {})
        for label in labels.keys() & _PATH_LABELS:
            labels[label] = ",".join(relocate(moves, path) for path in labels[label].split(","))
        binds = {}
        for source, real_path in container.saved.get("Binds", {}).items():
            path, is_saved = self.source_here(source), os.path.normpath(source) in self._real_paths
            binds[path] = os.path.realpath(path) if is_saved else relocate(moves, real_path)
        host = dict(blueprint["HostConfig"])
        for key, move in (("Binds", self._bind_here), ("Mounts", self._mount_here)):
            host[key] = host.get(key) and list(map(move, host[key]))
        blueprint = blueprint | {"Config": blueprint["Config"] | {"Labels": labels}, "HostConfig": host}
        self._client.post_json("/backups/create", container.saved | {"Blueprint": blueprint, "Binds": binds})

    def _bind_here(self, bind: str) -> str:
        source, colon, rest = bind.partition(":")
        return f"{self.source_here(source)}:{rest}" if colon else bind

    def _mount_here(self, mount: dict[str, Any]) -> dict[str, Any]:
        return mount | {"Source": self.source_here(mount.get("Source", ""))}

    def create_placeholder(self, container: Container) -> None:
        """Create a container that cannot run. `compose up` replaces it, and passes its anonymous volumes on."""
        former = container.inspected["Config"]["Labels"]
        labels = {name: former[name] for name in former if name.startswith(COMPOSE) and name not in _PATH_LABELS}
        mounts = [
            {"Type": "volume", "Source": name, "Target": os.path.join("/", path), "VolumeOptions": {"NoCopy": True}}
            for path, name in container.anonymous.items()
        ]
        image_id = objects.id_of_image(self._client, container.image_id) or objects.empty_image(self._client)
        config = {"Image": image_id, "Entrypoint": [f"{PLACEHOLDER}: repeat the restore, or deploy it"], "Labels": {}}
        if container.service:
            config["Labels"] = labels | {f"{COMPOSE}config-hash": "restored"}
        host = {"NetworkMode": "none", "Mounts": mounts}
        blueprint = {"Name": container.name, "ImageId": image_id, "Config": config, "HostConfig": host}
        self._client.post_json("/backups/create", {"Blueprint": blueprint})
