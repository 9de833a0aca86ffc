"""Restores one backup.

A backup is trusted as much as the containers in it, so restic restores it exactly. The engine gives the project no
containers until the last step, and records what was written, so that the same command can be repeated.
"""

import json
import os
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import closing
from functools import partial
from typing import Any

from engine.cli.plugins.backup import objects, places
from engine.cli.plugins.backup.containers import Containers
from engine.cli.plugins.backup.index import IMAGES_NAME, INDEX_NAME, Image, Index
from engine.cli.plugins.backup.paths import innermost, is_within, moved
from engine.cli.plugins.backup.plan import (
    Found,
    Layout,
    Place,
    RestorePlan,
    describe_plan,
    plan_restore,
    relocate,
)
from engine.cli.plugins.backup.restic import Restic, Stored
from engine.cli.plugins.backup.save import digest_of, path_of
from engine.cli.plugins.client import Client, CommandError
from engine.cli.plugins.output import print_warnings
from engine.cli.plugins.projects import COMPOSE, containers_with
from engine.formats.project.inventory import Category, Kind
from engine.lib import shell
from engine.lib.files import has_entry, is_directory, is_file

VOLUME_S = 30
"""How long the engine may take to make the folder of a new volume."""
_CHUNK_BYTES = 1 << 20


class Restore:
    """The restore of one backup to given destinations. Methods raise CommandError and OSError.

    Args:
        scratch_folder: A folder in the engine's data root.

    Attributes:
        index: The backup's index.
        problems: Why the project must not be started, as far as that was noticed while it was written.
    """

    def __init__(
        self, client: Client, restic: Restic, stored: Stored, index: Index, layout: Layout, scratch_folder: str
    ) -> None:
        self._client = client
        self._restic = restic
        self._stored = stored
        self.index = index
        self._project = index.project
        self._layout = layout
        self._scratch_folder = scratch_folder
        self._former_scratch_folder = os.path.dirname(stored.path_named(INDEX_NAME))
        self.containers = Containers(client, index, layout)
        self.problems: list[str] = []

    # -- before the first write ----------------------------------------------------------------------------------------

    def plan(self) -> RestorePlan:
        """Look at this host, and decide what to write. This changes nothing."""
        layout = self._layout
        paths = [place.destination for place in layout.places if place.entry.kind is not Kind.VOLUME]
        unfinished = self._client.post_json(path_of(self._project, "/check"), {"Paths": paths})
        claimed = unfinished["Folders"] if unfinished["Key"] == layout.key else None
        shared = [path.destination for path in layout.shared]
        others = {*paths, *shared, *layout.unsaved, self._restic.repository, self._restic.cache}
        found = {path: Found.FREE if places.is_free(path, paths) else Found.OCCUPIED for path in shared}
        rows = containers_with(self._client)
        own = list(filter(self._is_own, rows))
        # Another project may have been started on what an earlier attempt has taken.
        in_use = objects.written_by(row for row in rows if row["State"] != "created") if claimed else []
        for path in (path for path in in_use if found.get(path) is not Found.OCCUPIED):
            if claimed and (taken := innermost(path, {*claimed, *others})) in claimed:
                del claimed[taken]
        found |= {place.destination: self._examine(place, others, claimed) for place in layout.places}
        plan = plan_restore(layout, found)
        if claimed is None and own:
            names = sorted(row["Names"][0].removeprefix("/") for row in own)
            is_of_compose = all(map(self._is_of_compose, own))
            command = t"docker compose -p {self._project} down" if is_of_compose else t"docker rm -f {names}"
            refusal = f"The project {self._project} exists. Remove it first, with `{shell.command(command)}`."
            return plan._replace(refusals=[refusal, *plan.refusals])
        return plan

    def _is_of_compose(self, row: Mapping[str, Any]) -> bool:
        """Other containers can have the project's label from their image."""
        return row["Labels"].get(f"{COMPOSE}project") == self._project and f"{COMPOSE}oneoff" in row["Labels"]

    def _is_own(self, row: Mapping[str, Any]) -> bool:
        return self._is_of_compose(row) or any(
            f"/{container.name}" in row["Names"] for container in self.index.containers
        )

    def was_finished(self) -> bool:
        """Return whether the project's last restore was this one, and has finished."""
        state = self._client.post_json(path_of(self._project, "/check"), {})
        return bool(state["RestoredKey"] == self._layout.key and not state["Key"])

    def awaits_start(self) -> bool:
        """Return whether the project has containers, and none of them has run."""
        return {row["State"] for row in filter(self._is_own, containers_with(self._client))} == {"created"}

    def suppliers(self) -> dict[str, str]:
        """Return the volumes and paths that the project needs from other backups, each with that other project."""
        foreign = (entry for entry in self.index.inventory if entry.category is Category.OTHER_PROJECT)
        return {entry.source: entry.owner for entry in foreign} | dict(self._layout.suppliers)

    def _examine(self, place: Place, others: Collection[str], claimed: Mapping[str, str] | None) -> Found:
        """`claimed` has the identities of what an earlier attempt has taken; None if there was none."""
        path = place.destination
        if place.entry.kind is Kind.VOLUME:
            if (volume := objects.find(self._client, "volumes", place.destination)) is None:
                return Found.FREE
            if not objects.has_own_files(volume):
                return Found.OCCUPIED
            path = os.path.realpath(volume["Mountpoint"])
        if claimed is not None and claimed.get(path) == places.identity_of(path):
            return Found.TAKEN
        if (digest := self.index.digests.get(place.entry.source)) and is_file(path) and digest == digest_of(path):
            return Found.EQUAL
        is_of_kind = not has_entry(path) or is_file(path) == (place.entry.kind is Kind.FILE)
        is_free = is_of_kind and places.is_free(path, others)
        if is_free and place.entry.kind is Kind.VOLUME and claimed is None:
            return Found.EMPTY
        if is_free:
            return Found.FREE
        may_be_kept = place.is_only_read and not self._layout.is_from_elsewhere(place)
        return Found.PARTIAL if may_be_kept and self._lacks_files(place, path) else Found.OCCUPIED

    def _lacks_files(self, place: Place, path: str) -> bool:
        """Return whether the real path of a place lacks a file of the backup, apart from those of the places in it."""
        if place.entry.kind is Kind.FILE:
            return not is_file(path)
        saved_paths = {other.saved_path for other in self._layout.places}
        saved_paths.update(shared.saved_path for shared in self._layout.shared)
        with closing(self._restic.files(self._stored.snapshot_id, place.saved_path)) as files:
            own = (file for file in files if innermost(file, saved_paths) == place.saved_path)
            return not all(has_entry(moved(file, place.saved_path, path)) for file in own)

    def describe(self, plan: RestorePlan) -> Iterator[str]:
        """Yield the lines that say where the backup comes from, and all that the restore writes."""
        index, stored = self.index, self._stored
        name = f"{stored.snapshot_id[:8]} of {self._project}"
        yield f"The backup {name} was made on {stored.host} at {stored.when}. It restores:"
        for line in describe_plan(plan, self._layout.suppliers):
            yield f"  {line}"
        folders = {place.destination for place in plan.restored}
        for path, target in self._layout.links.items():
            if not has_entry(path) and not innermost(path, folders):
                yield f"  link {path} to {target}"
        for image in index.images:
            yield f"  image {', '.join(image.names) or image.image_id} from {image.digest or 'the backup'}"
        for kind, settings in (("network", index.networks), ("volume", index.external_volumes)):
            for name in self.missing(f"{kind}s"):
                shown = {key: value for key, value in settings[name].items() if value and key != "Labels"}
                yield f"  {kind} {name}: {json.dumps(shown)}"
        yield from (f"  container {container.name}" for container in index.containers if container.blueprint)

    def warnings(self, plan: RestorePlan) -> Iterator[str]:
        unmoved = [place.destination for place in plan.restored if place.destination == place.entry.source]
        for point in self.index.mount_points:
            if any(is_within(path, point) or is_within(point, path) for path in unmoved) and not os.path.ismount(point):
                yield (
                    f"{point} was a separate disk when the backup was made, but nothing is mounted there now. "
                    "Its files will be written to the disk that holds its parent folder."
                )

    def missing(self, kind: str) -> list[str]:
        """Return the `networks`, or the `volumes` without saved files, that are to be created."""
        settings = self.index.networks if kind == "networks" else self.index.external_volumes
        return [
            name
            for name in settings
            if name not in self._layout.kept and objects.find(self._client, kind, name) is None
        ]

    # -- writing -------------------------------------------------------------------------------------------------------

    def write_data(self, plan: RestorePlan) -> None:
        """Restore the files of the plan, and the volumes."""
        index = self.index
        self._claim([])
        destinations = {place.saved_path: self._create(place) for place in plan.restored}
        self._claim(list(destinations.values()))
        own_files = (f"{self._former_scratch_folder}/{name}" for name in (INDEX_NAME, IMAGES_NAME))
        skipped = {*own_files, *(place.saved_path for place, _ in plan.kept)}
        skipped.update(place.saved_path for place in plan.supplied)
        skipped.update(shared.saved_path for shared in plan.passed_over)
        for path in places.write(self._restic, self._stored.snapshot_id, destinations, skipped, self._scratch_folder):
            remedy = "If you need those files, get them with `restic dump`"
            self.problems.append(f"Some files in {path} were not restored, because their paths are too long. {remedy}.")
        for path, target in sorted(self._layout.links.items()):
            places.create_link(path, target, index.parents)
        os.sync()
        for name in self.missing("volumes"):
            self.containers.create_volume(name)
        print_warnings(self.containers.about_moved_sources())

    def finish(self) -> None:
        """Let others create containers for the project again."""
        self._client.json("POST", path_of(self._project, "/finish"), {"key": self._layout.key})

    def _claim(self, paths: Sequence[str]) -> None:
        """Let the engine record that these empty folders and files are this restore's."""
        identities = {path: places.identity_of(path) for path in paths}
        self._client.post_json(path_of(self._project, "/restore"), {"Key": self._layout.key, "Folders": identities})

    def _create(self, place: Place) -> str:
        """Create an empty volume, folder or file unless it exists, and return its real path."""
        if place.entry.kind is not Kind.VOLUME:
            places.create_empty(place.destination, self.index.parents, is_file=place.entry.kind is Kind.FILE)
            return place.destination
        body = {**self.index.volumes[place.entry.source].settings, "Name": place.destination}
        folder: str = self._client.post_json("/volumes/create", body)["Mountpoint"]
        deadline = time.monotonic() + VOLUME_S
        while not is_directory(folder):
            if time.monotonic() > deadline:
                raise CommandError(f"The engine has not created the folder of the volume {place.destination}.")
            time.sleep(0.05)
        return os.path.realpath(folder)

    def write_images(self) -> None:
        """Load or pull the images that this host lacks."""
        client = self._client
        images = self.index.images
        if not all(objects.id_of_image(client, image.image_id) for image in images if not image.digest):
            with self._restic.dump(self._stored.snapshot_id, f"{self._former_scratch_folder}/{IMAGES_NAME}") as archive:
                chunks = iter(partial(archive.read, _CHUNK_BYTES), b"")
                with client.request("POST", "/images/load", {"unnamed": True}, chunks) as response:
                    messages = list(map(json.loads, response.read().splitlines()))
            if error := next((message["error"] for message in messages if "error" in message), ""):
                raise CommandError(f"The images cannot be loaded: {error}")
        for image in images:
            if image.digest and not objects.pull(client, image):
                self.problems.append(_advice_for_missing(image))
                continue
            objects.name_image(client, image)
            for name in (name for name in image.names if objects.id_of_image(client, name) != image.image_id):
                remedy = (
                    f"To deploy {self._project} with the image from the backup, "
                    f"use {image.digest or image.image_id} as the image name"
                )
                problem = f"On this host, the name {name} already refers to a different image. {remedy}."
                if self.has_blueprints:
                    print_warnings([problem])
                else:
                    self.problems.append(problem)

    # -- after the last write ------------------------------------------------------------------------------------------

    @property
    def has_blueprints(self) -> bool:
        return any(container.blueprint for container in self.index.containers)

    def check(self) -> Iterator[str]:
        """Yield why the project must not be started, beside `problems`."""
        for place in self._layout.places:
            name = place.destination
            exists = objects.find(self._client, "volumes", name) if place.entry.kind is Kind.VOLUME else has_entry(name)
            if not (exists or self._layout.is_from_elsewhere(place)):
                yield (
                    f"{name} was restored, but is gone now. "
                    f"Move it back, or restore {self._project} on its own, without --all."
                )
        for entry in self.index.inventory.unsaved():
            is_system_file = entry.kind is Kind.FILE and entry.category is Category.SYSTEM
            if is_system_file and entry.mounts and not has_entry(path := entry.mounts[0].source):
                yield (
                    f"The backup does not have {path}. "
                    "Create that file first, because otherwise starting the container creates a folder in its place."
                )
        if _id_range(self._former_scratch_folder) != _id_range(self._scratch_folder):
            remedy = (
                "Give this host the same `userns-remap` setting as the old one, "
                "and the same ranges in /etc/subuid and /etc/subgid"
            )
            yield (
                "The user and group ids of the restored files do not match those that containers use on this host. "
                f"{remedy}, and restore again."
            )

    def lacking_data(self) -> Iterator[str]:
        """Yield a sentence for each source that the backup lacks without the user's choice, and that is empty here."""
        destinations = [place.destination for place in self._layout.places]
        for entry in self.index.inventory:
            if not (entry.mounts and (entry.is_undecided or entry.category is Category.OTHER_PROJECT)):
                continue
            name = path = relocate(self._layout.moves, entry.source)
            if entry.kind is Kind.VOLUME and (volume := objects.find(self._client, "volumes", name)):
                path = volume["Mountpoint"] if objects.has_own_files(volume) else ""
            is_system = entry.category is Category.SYSTEM
            if path and (not has_entry(path) if is_system else places.is_free(os.path.realpath(path), destinations)):
                yield (
                    f"The volume or folder {name} is not in the backup, and is empty or missing on this host. "
                    "Copy its files back yourself, or use `docker start` to start the containers without them."
                )


def _id_range(scratch_folder: str) -> str:
    """Return the name of a data root if it is the first uid and gid of the containers, as with `userns-remap`."""
    name = os.path.basename(os.path.dirname(scratch_folder))
    return name if "." in name and name.replace(".", "", 1).isdecimal() else ""


def _advice_for_missing(image: Image) -> str:
    tags = (t"docker tag {image.digest} {name}" for name in image.names if "@" not in name)
    pull = shell.command(shell.joined(" && ", [t"docker pull {image.digest}", *tags]))
    return (
        f"The image {', '.join(image.names) or image.digest} cannot be pulled. If its registry needs an account, use "
        f"`docker login` and then `{pull}`. Otherwise load a copy of it, or deploy the project with another image."
    )
