"""Restores one backup.

A backup is trusted as much as the Compose file in it, so restic restores it exactly. The engine gives the project no
containers until the last step, and records what was written, so that the same command can be repeated.
"""

import json
import os
import sys
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import chdir, closing, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

from engine.cli.plugins import compose_model
from engine.cli.plugins.backup import objects, places
from engine.cli.plugins.backup.comparison import mismatches, planted_links
from engine.cli.plugins.backup.index import IMAGES_NAME, INDEX_NAME, Deployment, Image, Index, decode_index
from engine.cli.plugins.backup.paths import innermost, moved
from engine.cli.plugins.backup.plan import Choices, Found, Layout, Place, RestorePlan, describe_plan, plan_restore
from engine.cli.plugins.backup.project_files import compose_of
from engine.cli.plugins.backup.restic import Restic, Stored
from engine.cli.plugins.backup.save import digest_of
from engine.cli.plugins.client import Client, CommandError, ForbiddenError
from engine.cli.plugins.compose import LOCAL_FILES_ONLY
from engine.cli.plugins.credentials import config_folder
from engine.cli.plugins.output import print_warnings, say
from engine.cli.plugins.projects import COMPOSE, containers_with
from engine.formats.project.inventory import Category, Kind
from engine.lib import shell
from engine.lib.files import has_entry, is_directory, is_file, is_link

INDEX_BYTES_MAX = 64 << 20
VOLUME_S = 30
"""How long the engine may take to make the folder of a new volume."""
_CHUNK_BYTES = 1 << 20
_LISTING = "`docker backup ls` lists the backups"


@dataclass(frozen=True)
class FoundBackup:
    """A backup in the repository. `folder` has its index and its images, inside the snapshot."""

    stored: Stored
    index: Index
    folder: str


class Start(NamedTuple):
    """How to start a restored project.

    Attributes:
        command: A line for a shell; "" if the backup has no Compose files.
        problems: Why that command would fail, or not run the restored images on the restored data.
        other_home: A value of HOME that may end those problems, or "".
    """

    command: str
    problems: Sequence[str]
    other_home: str = ""


def choose_backup(stored: Sequence[Stored], project: str, host: str, wanted: str) -> Stored:
    """Return a project's newest backup whose id begins with `wanted`. `host` may be "". Raises CommandError."""
    matching = [
        backup
        for backup in stored
        if backup.project == project and host in ("", backup.host) and backup.snapshot_id.startswith(wanted)
    ]
    if not matching:
        raise CommandError(f"The repository has no such backup of {project}; {_LISTING}.")
    if not (current := [backup for backup in matching if not backup.is_legacy]):
        advice = "The reference of `docker backup` says how to get its files with restic"
        raise CommandError(f"Version 0.7 has made that backup of {project}, and this one cannot restore it. {advice}.")
    if len(hosts := sorted({backup.host for backup in current})) > 1:
        raise CommandError(f"Several hosts have a project {project}. Choose one with `--host`: {', '.join(hosts)}.")
    return current[-1]


def read_backup(restic: Restic, stored: Stored) -> FoundBackup:
    """Read the index of a backup. Raises CommandError."""
    path = stored.path_named(INDEX_NAME)
    with restic.dump(stored.snapshot_id, path) as file:
        text = file.read(INDEX_BYTES_MAX)
    return FoundBackup(stored, decode_index(text), os.path.dirname(path))


def confirm(*, is_confirmed: bool) -> None:
    """Ask whether to restore, unless the user has said so. Raises CommandError for any other answer than yes."""
    if is_confirmed:
        return
    if not (sys.stdin.isatty() and sys.stdout.isatty()):
        raise CommandError("The restore has not begun. To confirm it without a terminal, add `--yes`.")
    print("Restore it? [y/N] ", end="", flush=True)
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise CommandError("The restore was cancelled.")


class Restore:
    """The restore of one backup to given destinations. Methods raise CommandError and OSError.

    Args:
        scratch_folder: A folder in the engine's data root.

    Attributes:
        index: The backup's index.
    """

    def __init__(
        self, client: Client, restic: Restic, backup: FoundBackup, choices: Choices, layout: Layout, scratch_folder: str
    ) -> None:
        self._client = client
        self._restic = restic
        self._backup = backup
        self.index = backup.index
        self._project = backup.index.project
        self._choices = choices
        self._layout = layout
        self._scratch_folder = scratch_folder
        self._incomplete: Collection[str] = ()

    # -- before the first write ----------------------------------------------------------------------------------------

    def plan(self) -> RestorePlan:
        """Look at this host, and decide what to write. This changes nothing."""
        layout = self._layout
        paths = [place.destination for place in layout.places if place.entry.kind is not Kind.VOLUME]
        unfinished = self._client.post_json(f"/backups/{self._project}/check", {"Paths": paths})
        claimed = unfinished["Folders"] if unfinished["Key"] == layout.key else None
        shared = [path.destination for path in layout.shared]
        others = {*paths, *shared, *layout.unsaved, self._restic.repository, self._restic.cache}
        found = {path: Found.FREE if places.is_free(path, paths) else Found.OCCUPIED for path in shared}
        # Another project may have been started on what an earlier attempt has taken.
        in_use = objects.written_by_others(self._client, self._project) if claimed else []
        for path in (path for path in in_use if found.get(path) is not Found.OCCUPIED):
            if claimed and (taken := innermost(path, {*claimed, *others})) in claimed:
                del claimed[taken]
        found |= {place.destination: self._examine(place, others, claimed) for place in layout.places}
        plan = plan_restore(layout, self._choices, found)
        if claimed is None and self._containers():
            remedy = shell.message(t"Remove it first, with `docker compose -p {self._project} down`")
            return plan._replace(refusals=[f"The project {self._project} exists. {remedy}.", *plan.refusals])
        return plan

    def _containers(self) -> list[Any]:
        """Return the rows of those that Compose has created. Others can have the project's label from their image."""
        return containers_with(self._client, f"{COMPOSE}project={self._project}", f"{COMPOSE}oneoff")

    def was_finished(self) -> bool:
        """Return whether the project's last restore was this one, and has finished."""
        state = self._client.post_json(f"/backups/{self._project}/check", {})
        return bool(state["RestoredKey"] == self._layout.key and not state["Key"])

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
        is_decided = self._choices.folders.get(place.entry.source) == "" or place.destination in self._layout.suppliers
        return (
            Found.PARTIAL
            if place.is_only_read and not is_decided and self._lacks_files(place, path)
            else Found.OCCUPIED
        )

    def _lacks_files(self, place: Place, path: str) -> bool:
        """Return whether the real path of a place lacks a file of the backup, apart from those of the places in it."""
        if place.entry.kind is Kind.FILE:
            return not is_file(path)
        saved_paths = {other.saved_path for other in self._layout.places}
        saved_paths.update(shared.saved_path for shared in self._layout.shared)
        with closing(self._restic.files(self._backup.stored.snapshot_id, place.saved_path)) as files:
            own = (file for file in files if innermost(file, saved_paths) == place.saved_path)
            return not all(has_entry(moved(file, place.saved_path, path)) for file in own)

    def about_taken_names(self) -> list[str]:
        """Return a refusal for each name of the backup's images that means another image here."""
        return [_about_image_name(self._client, name, other_id) for _, name, other_id in self._taken_names()]

    def _taken_names(self) -> Iterator[tuple[Image, str, str]]:
        for image in self.index.images:
            for name in image.names:
                if (other_id := objects.id_of_image(self._client, name)) not in ("", image.image_id):
                    yield image, name, other_id

    def describe(self, plan: RestorePlan) -> Iterator[str]:
        """Yield the lines that say where the backup comes from, and all that the restore writes."""
        index = self.index
        stored = self._backup.stored
        when = f"{stored.time.astimezone():%Y-%m-%d %H:%M}"
        name = f"{stored.snapshot_id[:8]} of {self._project}"
        yield f"The backup {name} was made on {stored.host} at {when}. It restores:"
        for line in describe_plan(plan, self._layout.suppliers):
            yield f"  {line}"
        folders = {place.destination for place in plan.restored}
        for path, target in self._layout.links.items():
            if not has_entry(path) and not innermost(path, folders):
                yield f"  link {path} to {target}"
        for image in index.images:
            yield f"  image {', '.join(image.names) or image.image_id} from {image.digest or 'the backup'}"
        for kind, settings in (("network", index.networks), ("volume", index.external_volumes)):
            for name in self._missing(f"{kind}s", settings):
                shown = {key: value for key, value in settings[name].items() if value and key != "Labels"}
                yield f"  external {kind} {name}: {json.dumps(shown)}"

    def _missing(self, kind: str, settings: Mapping[str, Any]) -> list[str]:
        """Return the external networks or volumes that are to be created."""
        wanted = (name for name in settings if self._choices.folders.get(name) != "")
        return [name for name in wanted if objects.find(self._client, kind, name) is None]

    # -- writing -------------------------------------------------------------------------------------------------------

    def write_data(self, plan: RestorePlan) -> None:
        """Restore all that the plan says, except the images. `complete` must follow."""
        index = self.index
        self._claim([])
        for name in self._missing("networks", index.networks):
            self._create_network(name)
        for name in self._missing("volumes", index.external_volumes):
            self._client.post_json("/volumes/create", {**index.external_volumes[name], "Name": name})
        say("Restoring the files.")
        destinations = {place.saved_path: self._create(place) for place in plan.restored}
        self._claim(list(destinations.values()))
        own_files = (f"{self._backup.folder}/{name}" for name in (INDEX_NAME, IMAGES_NAME))
        skipped = {*own_files, *(place.saved_path for place, _ in plan.kept)}
        skipped.update(place.saved_path for place in plan.supplied)
        skipped.update(shared.saved_path for shared in plan.passed_over)
        snapshot_id = self._backup.stored.snapshot_id
        self._incomplete = places.write(self._restic, snapshot_id, destinations, skipped, self._scratch_folder)
        for path, target in sorted(self._layout.links.items()):
            places.create_link(path, target, index.parents)
        os.sync()

    def complete(self) -> list[Image]:
        """Restore the images, let the project have containers, and return the images that could not be pulled.

        The images are last, so that a registry that is slow or has gone does not keep the data from its owner.
        """
        missing_images = self.write_images()
        self._create_placeholders()
        self._client.json("POST", f"/backups/{self._project}/finish", {"key": self._layout.key})
        return missing_images

    def _claim(self, paths: Sequence[str]) -> None:
        """Let the engine record that these empty folders and files are this restore's."""
        identities = {path: places.identity_of(path) for path in paths}
        self._client.post_json(f"/backups/{self._project}/restore", {"Key": self._layout.key, "Folders": identities})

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

    def _create_network(self, name: str) -> None:
        """Create an external network. A project that was restored earlier may have been given its subnet."""
        settings = {**self.index.networks[name], "Name": name}
        try:
            self._client.post_json("/networks/create", settings)
        except ForbiddenError as error:  # Docker's status for a subnet that overlaps another
            problem = f"Another network has the subnet of the network {name}"
            if name in self.index.fixed_subnets:
                remedy = f"Remove that network, or create {name} yourself, and run this command again"
                raise CommandError(f"{problem}, whose addresses are fixed. {remedy}.\n{error}") from error
            self._client.post_json("/networks/create", settings | {"IPAM": None})
            print_warnings([f"{problem}, so it gets a new one. Check settings that name it, such as trusted proxies."])

    def write_images(self) -> list[Image]:
        """Load or pull the images that this host lacks, and return those that could not be pulled."""
        client = self._client
        images = self.index.images
        say("Restoring the images.")
        if not all(objects.id_of_image(client, image.image_id) for image in images if not image.digest):
            with self._restic.dump(self._backup.stored.snapshot_id, f"{self._backup.folder}/{IMAGES_NAME}") as archive:
                chunks = iter(partial(archive.read, _CHUNK_BYTES), b"")
                with client.request("POST", "/images/load", {"unnamed": True}, chunks) as response:
                    messages = list(map(json.loads, response.read().splitlines()))
            if error := next((message["error"] for message in messages if "error" in message), ""):
                raise CommandError(f"The images cannot be loaded: {error}")
        missing = []
        for image in images:
            if image.digest and not objects.pull(client, image):
                missing.append(image)
            else:
                objects.name_image(client, image)
        return missing

    def _create_placeholders(self) -> None:
        existing = {row["Names"][0].removeprefix("/") for row in self._containers()}
        for container in self.index.containers:
            if container.anonymous and container.name not in existing:
                objects.create_placeholder(
                    self._client, self._project, container, container.anonymous, self._layout.key
                )

    # -- after the last write ------------------------------------------------------------------------------------------

    def finish(self, plan: RestorePlan, missing_images: Sequence[Image]) -> None:
        """Say what is restored, and how to start it. Raises CommandError if the project would not run on its data."""
        command, problems, _ = self.check(plan, missing_images)
        last_line = "The backup has no Compose files. Deploy the project as you did before, under the same name."
        if command:
            last_line = f"{'When that is mended, start' if problems else 'Start'} it with: {command}"
        restored = f"The files and data of {self._project} are" if problems else f"{self._project} is"
        say(f"{restored} restored. The engine's configuration is not a part of a project's backup.")
        if self.index.unsaved:
            say(f"The backup does not have: {', '.join(self.index.unsaved)}.")
        if problems:
            raise CommandError("\n".join([*problems, last_line]))
        say(last_line)

    def check(self, plan: RestorePlan, missing_images: Sequence[Image], *, tries_homes: bool = False) -> Start:
        """Return the command that starts the project, after comparing what it would do with what was restored.

        With `tries_homes`, the command sets HOME if only another value leads to the data.
        """
        kept = [place for place, _ in plan.kept]
        restored = [place for place in self._layout.places if place not in kept]
        problems = [*map(_advice_for_missing, missing_images), *self._vanished(restored)]
        problems += (
            f"{path} lacks the files whose paths are too long for a restore. If you need them, use `restic dump`."
            for path in sorted(self._incomplete)
        )
        if (deployment := self._layout.deployment) is None:
            return Start("", [*problems, *(_advice_for_taken(image, name) for image, name, _ in self._taken_names())])
        start, model = self._compare(deployment, restored, {})
        if deployment.owner_variables:  # The files may have `~`, and belong to another user than this one.
            start_of_owner, model_of_owner = self._compare(deployment, restored, deployment.owner_variables)
            if model_of_owner != model and len(start_of_owner.problems) <= len(start.problems):
                start = start_of_owner
        if tries_homes and start.other_home:
            other, _ = self._compare(deployment, restored, {"HOME": start.other_home})
            start = other if len(other.problems) < len(start.problems) else start
        causes = self._lost_links() if start.problems else ()
        return Start(start.command, [*problems, *causes, *start.problems, *self._missing_files()])

    def _lost_links(self) -> Iterator[str]:
        """Yield a sentence for each saved link that was not created, because this host has a folder of its name."""
        for path, target in self._layout.links.items():
            if is_directory(path) and not is_link(path):
                yield f"{path} was a link to {target}, which has the restored data. Move it away, and create that link."

    def _vanished(self, restored: Sequence[Place]) -> Iterator[str]:
        """Yield a sentence for each place that was moved or removed since an earlier run has restored it."""
        for place in (place for place in restored if place.destination not in self._layout.suppliers):
            name = place.destination
            if not (
                objects.find(self._client, "volumes", name) if place.entry.kind is Kind.VOLUME else has_entry(name)
            ):
                yield f"{name} was restored, but is gone now. Move it back, or restore {self._project} by its name."

    def _missing_files(self) -> Iterator[str]:
        """Yield a sentence for each mounted file that neither the backup nor this host has, such as one in /etc."""
        for entry in self.index.inventory.unsaved():
            is_system_file = entry.kind is Kind.FILE and entry.category is Category.SYSTEM
            if is_system_file and entry.mounts and not has_entry(path := entry.mounts[0].source):
                yield f"The backup does not have {path}. Create that file, or Compose creates a folder there."

    def _compare(
        self, deployment: Deployment, restored: Sequence[Place], variables: Mapping[str, str]
    ) -> tuple[Start, object]:
        """Return the start with these variables, and Compose's model, or None if Compose cannot read the files."""
        model, needs_name, other_home = None, True, ""
        own_config = str(config_folder(self._client.global_options).absolute())  # It has plugins, and follows HOME.
        environment = {"PWD": deployment.folder, "DOCKER_CONFIG": own_config, **variables}
        if self.index.has_doubtful_files:
            environment |= LOCAL_FILES_ONLY
        try:
            with (
                chdir(deployment.folder),
                _environment(environment),
            ):
                home = os.environ.get("HOME", "")
                model = compose_of(self._client, "", deployment).limited_model()
                if needs_name := model["name"] != self._project:
                    model = compose_of(self._client, self._project, deployment).limited_model()
            found = list(mismatches(self.index.inventory, restored, model, self._resolve))
            other_home = next(filter(None, (mismatch.home_of_data(home) for mismatch in found)), "")
            problems = [mismatch.describe(home, has_moved=bool(self._choices.to)) for mismatch in found]
            problems += self._broken_links()
            problems += planted_links(self.index.inventory, self._layout, model, self._choices.folders.values())
            used = compose_model.used_images(model)
            problems += (_advice_for_taken(image, name) for image, name, _ in self._taken_names() if name in used)
        except (CommandError, OSError, ValueError) as error:  # A container may have put a zero byte into a path.
            problems = [f"The mounts could not be compared with the restored data. {error} A variable may be missing."]
        settings = shell.joined(" ", (t"{name}={value}" for name, value in variables.items()))
        options = list(deployment.options(self._project if needs_name else ""))
        up = t"docker compose {options} up -d --pull never --no-build"
        command = shell.command(t"cd {deployment.folder:path} && {settings} {up}")
        return Start(command, problems, other_home), model

    def _broken_links(self) -> Iterator[str]:
        """Yield a sentence for each link that no longer leads to its Compose file or env file, as after `--to`."""
        files = (place for place in self._layout.places if place.entry.category is Category.PROJECT_FILE)
        destinations = {place.destination for place in files}
        for path, target in self._layout.links.items():
            if os.path.realpath(target) in destinations and os.path.realpath(path) != os.path.realpath(target):
                yield f"The link {path} no longer leads to {target}, which Compose needs: change the link."

    def _resolve(self, source: str) -> str:
        if not source.startswith("/"):
            volume = objects.find(self._client, "volumes", source) or {}
            source = objects.bound_folder(volume.get("Options")) or source
        return os.path.realpath(source) if source.startswith("/") else source


@contextmanager
def _environment(variables: Mapping[str, str]) -> Iterator[None]:
    before = dict(os.environ)
    os.environ.update(variables)
    try:
        yield
    finally:
        os.environ.clear()
        os.environ.update(before)


def _advice_for_taken(image: Image, name: str) -> str:
    remedy = f"In the Compose file, replace it by {image.digest or image.image_id}"
    return f"The name {name} means another image here. {remedy}. To get updates again, put the name back later."


def _about_image_name(client: Client, name: str, image_id: str) -> str:
    problem = f"The name {name} means another image here."
    rows = client.json("GET", "/containers/json", {"all": True})
    users = sorted(row["Names"][0].removeprefix("/") for row in rows if row["ImageID"] == image_id)
    if not users:
        return shell.message(t"{problem} Free it with `docker rmi --force {name}`.")
    aside = f"before-restore:{image_id.removeprefix('sha256:')[:12]}"
    return shell.message(
        t"{problem} Free it with `docker tag {name} {aside} && docker rmi {name}`. When this project has started, "
        t"give it back with `docker tag {aside} {name}`, or Compose gives {', '.join(users)} the backup's image."
    )


def _advice_for_missing(image: Image) -> str:
    tags = (t"docker tag {image.digest} {name}" for name in image.names if "@" not in name)
    pull = shell.command(shell.joined(" && ", [t"docker pull {image.digest}", *tags]))
    return (
        f"The image {', '.join(image.names) or image.digest} cannot be pulled. If its registry needs an account, use "
        f"`docker login` and then `{pull}`. Otherwise load a copy of "
        "it, or pull another image and name that in the Compose file."
    )
