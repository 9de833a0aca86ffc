"""Makes one backup. The engine takes its snapshot and records the end; this client lets restic store the files."""

import hashlib
import os
import stat
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import IO, Any, NamedTuple
from urllib.parse import quote

import msgspec

from engine.cli.plugins import compose_model
from engine.cli.plugins.backup import objects
from engine.cli.plugins.backup.index import IMAGES_NAME, INDEX_NAME, Index, Owner, SavedVolume, saved_links, saved_trees
from engine.cli.plugins.backup.namespace import READ_ONLY, MountNamespace, mount_namespace
from engine.cli.plugins.backup.project_files import ProjectFiles
from engine.cli.plugins.backup.restic import Restic, Saved
from engine.cli.plugins.backup.view import mount_layers, plan_view
from engine.cli.plugins.client import Client, CommandError, ConnectionLostError
from engine.cli.plugins.output import print_table, print_warnings, say
from engine.cli.plugins.projects import service_containers
from engine.formats.project.inventory import Category, Inventory, Kind, Method, folders_above
from engine.formats.project.listing import describe, with_reason
from engine.lib.gocompat.units import human_size

NO_FILES = "the Compose files (they are not on this host)"
_CHUNK_BYTES = 1 << 20


class Job(NamedTuple):
    """What to back up.

    Attributes:
        files: None if the project's Compose files are not on this host.
        excluded: The values of `--exclude`: names of volumes, and absolute paths.
        every_ns: The interval at which backups are due; 0 keeps the one that was set before.
        is_for_all: It is a part of `docker backup --all`, whose `excluded` may be about other projects.
    """

    project: str
    files: ProjectFiles | None
    excluded: Sequence[str] = ()
    every_ns: int = 0
    is_for_all: bool = False

    def request(self) -> dict[str, object]:
        request: dict[str, object] = {"Excluded": self.excluded, "Every": self.every_ns, "IsForAll": self.is_for_all}
        if self.files is not None:
            request |= {"Services": self.files.services, "Folder": self.files.deployment.folder}
            request |= {"Files": self.files.compose_files, "EnvFiles": self.files.env_files}
        return request


class Result(NamedTuple):
    """A backup that is stored. `undecided` is what it lacks until the user decides about it, with the choices."""

    saved: Saved
    inventory: Inventory
    undecided: Sequence[str]


def back_up(client: Client, restic: Restic, job: Job, scratch_folder: str) -> Inventory:
    """Make a backup, let the engine record its end, and print the result.

    Args:
        client: The engine.
        restic: The repository.
        job: What to back up.
        scratch_folder: A folder in the engine's data root. In the backup, it has the index and the images.
    Raises:
        CommandError, OSError: The backup has failed.
    """
    backup = _Backup(client, restic, job, scratch_folder)
    with ExitStack() as run:  # A run that is closed before its report counts as interrupted.
        try:
            saved, inventory, undecided = backup.save(run.enter_context(backup.start()))
        except BaseException as error:
            report_failure(client, job.project, error, job.every_ns, backup.run_id)
            raise
        backup_id = saved.snapshot_id[:8]
        client.post_json(path_of(job.project, "/report"), {"Run": backup.run_id, "BackupId": backup_id})
    print_warnings(f"the backup lacks {sentence}." for sentence in undecided)
    result = "is stored, but lacks what the warnings name" if undecided else "is complete"
    sizes = f"It has {human_size(saved.total_bytes)}, and has added {human_size(saved.added_bytes)} to the repository."
    say(f"The backup {backup_id} of {job.project} {result}. {sizes}")
    return inventory


def report_failure(client: Client, project: str, error: BaseException, every_ns: int = 0, run_id: str = "") -> None:
    """Let the engine raise its warning, because nobody may be reading this output. It may be away itself."""
    failure = (
        "`docker backup` was interrupted" if isinstance(error, KeyboardInterrupt) else "`docker backup` has crashed"
    )
    if isinstance(error, CommandError | OSError):
        failure = str(error)
    with suppress(CommandError):
        client.post_json(path_of(project, "/report"), {"Run": run_id, "Failure": failure, "Every": every_ns})


def path_of(project: str, verb: str = "") -> str:
    """Return the path of a request about a project's backups."""
    return f"/backups/{quote(project, safe='')}{verb}"


def print_plan(client: Client, job: Job) -> Inventory:
    """Print what a backup would save, with the sizes. Raises CommandError."""
    plan = client.post_json(f"/backups/{job.project}/plan", job.request())
    inventory = msgspec.convert(plan["Inventory"], Inventory)
    _print_inventory(inventory, job)
    sizes = {source: human_size(size) for source, size in plan["Sizes"].items()}
    print_table(("SOURCE", "SIZE"), ((tree.name, sizes.get(tree.source, "unknown")) for tree in saved_trees(inventory)))
    print_warnings(f"the backup would lack {sentence}." for sentence in plan["Undecided"])
    return inventory


class _Backup:
    """One run of `back_up`. Methods raise CommandError and OSError.

    Attributes:
        run_id: The engine's name for the run, once it has begun.
    """

    def __init__(self, client: Client, restic: Restic, job: Job, scratch_folder: str) -> None:
        self._client = client
        self._restic = restic
        self._job = job
        self._scratch_folder = scratch_folder
        self.run_id = ""

    def start(self) -> closing[Any]:
        """Check what needs no snapshot, and return the engine's messages. The run lasts until they are closed."""
        job = self._job
        waiting = objects.services_with_placeholders(self._client, job.project)
        if job.files and job.files.services:
            waiting &= job.files.services.keys()
        elif any(row["State"] == "running" for row in service_containers(self._client, job.project)):
            waiting.clear()  # The project was started, so these are the services of inactive profiles.
        if waiting:
            raise CommandError(f"{min(waiting)} was restored, but not started yet. Start the project first.")
        self._earlier_ids = self._restic.snapshot_ids(job.project)
        return closing(self._client.messages("POST", f"/backups/{job.project}/run", document=job.request()))

    def save(self, messages: Iterator[Mapping[str, Any]]) -> Result:
        """Store the project as one snapshot of restic. After a failure, the repository has no new snapshot."""
        plan, snapshots = self._await_snapshots(messages)
        index = self._index(plan)
        self._announce(index)
        with mount_namespace() as namespace:
            own_files = [f"{self._scratch_folder}/{name}" for name in (INDEX_NAME, IMAGES_NAME)]
            whole_images = [image.image_id for image in index.images if not image.digest]
            own_files = own_files if whole_images else own_files[:1]
            os.makedirs(self._restic.cache, 0o700, exist_ok=True)
            locations = {source: os.path.realpath(snapshot["Path"]) for source, snapshot in snapshots.items()}
            view = plan_view(index, locations, plan["WritableFolders"], own_files)
            with tempfile.NamedTemporaryFile(dir=self._scratch_folder, delete=False) as archive:
                try:
                    archive_tree = namespace.clone(archive.name, READ_ONLY)
                    trees = mount_layers(namespace, view.layers)
                    self._add_own_files(namespace, index, archive_tree)
                finally:
                    os.unlink(archive.name)  # The mount keeps the file, and nothing is left if this is killed.
                self._write_images(whole_images, archive)
            with self._restic.forgetting_on_error(index.project, self._earlier_ids):
                saved = self._restic.backup(namespace, index.project, view.paths, view.excluded)
                self._check_undisturbed(namespace, trees, snapshots)
        return Result(saved, index.inventory, plan["Undecided"])

    def _await_snapshots(self, messages: Iterator[Mapping[str, Any]]) -> tuple[Mapping[str, Any], Mapping[str, Any]]:
        """Return the engine's `BackupPlan`, and the `Name` and the `Path` of each of its snapshots by the source."""
        for message in messages:
            if "Run" in message:
                self.run_id = message["Run"]
            elif "Status" in message:
                say(message["Status"])
            elif "Plan" in message:  # It comes again if an upgrade has begun meanwhile.
                plan = message["Plan"]
            elif "Snapshots" in message:
                return plan, message["Snapshots"]
        raise ConnectionLostError("The connection to the engine was lost.")

    def _index(self, plan: Mapping[str, Any]) -> Index:
        client = self._client
        files = self._job.files
        inventory = msgspec.convert(plan["Inventory"], Inventory)
        trees = saved_trees(inventory)
        found = (client.json("GET", f"/volumes/{tree.source}") for tree in trees if tree.kind is Kind.VOLUME)
        volumes = {
            volume["Name"]: SavedVolume(
                path=os.path.realpath(volume["Mountpoint"]), settings=objects.settings_of(volume)
            )
            for volume in found
        }
        containers = [objects.describe_container(client, container_id, volumes) for container_id in plan["Containers"]]
        services = files.services if files else {}
        model = files.model if files else {}
        present = {name: objects.id_of_image(client, name) for name in {found["Image"] for found in services.values()}}
        inspected = [container.inspected for container in containers]
        attached = (name for found in inspected for name in found["NetworkSettings"]["Networks"])
        external_networks = (*attached, *compose_model.external_names(model, "networks"))
        networks = objects.describe_networks(client, inventory.project, external_networks)
        mounted = (mount["Name"] for found in inspected for mount in found["Mounts"] if mount["Type"] == "volume")
        unsaved_volumes = {*mounted, *compose_model.external_names(model, "volumes")} - volumes.keys()
        paths = (*(tree.source for tree in trees), *(path for path, _ in saved_links(inventory)))
        parents = {folder for path in paths for folder in folders_above(path)}
        differences = list(objects.differences(containers, services, present, plan["HeldImages"])) if services else []
        return Index(
            inventory=inventory,
            deployment=files.deployment if files else None,
            volumes=volumes,
            digests={tree.source: digest_of(tree.source) for tree in trees if tree.category is Category.PROJECT_FILE},
            parents={folder: _owner_of(folder) for folder in parents},
            writable_folders=plan["WritableFolders"],
            shared={path: name for path, name in plan["OtherProjects"].items() if _is_inside_saved(inventory, path)},
            repository_paths=list(filter(None, (self._restic.repository, self._restic.cache))),
            images=objects.describe_images(client, containers, services, plan["HeldImages"]),
            containers=containers,
            networks=networks,
            external_volumes=objects.describe_external_volumes(client, inventory.project, unsaved_volumes),
            fixed_subnets=objects.with_fixed_subnets(networks, containers),
            differences=[*differences, *(files.warnings if files else ())],
            unsaved=[*map(with_reason, inventory.unsaved()), *unsaved_files(inventory, self._job)],
            has_doubtful_files=not services,
        )

    def _announce(self, index: Index) -> None:
        _print_inventory(index.inventory, self._job)
        if by_digest := [image.digest for image in index.images if image.digest]:
            say(f"Images by digest: {', '.join(by_digest)}.")
        if whole := [(image.names or [image.image_id])[0] for image in index.images if not image.digest]:
            say(f"Whole images: {', '.join(whole)}.")
        print_warnings(index.differences)

    def _add_own_files(self, namespace: MountNamespace, index: Index, archive_tree: int) -> None:
        folder = Path(self._scratch_folder)
        namespace.cover(str(folder))
        namespace.run(lambda: (folder / INDEX_NAME).write_bytes(msgspec.json.format(msgspec.json.encode(index))))
        namespace.run((folder / IMAGES_NAME).touch)
        namespace.attach(archive_tree, str(folder / IMAGES_NAME))

    def _write_images(self, image_ids: Sequence[str], archive: IO[bytes]) -> None:
        if image_ids:
            with self._client.request("GET", "/images/get", {"names": image_ids}) as response:
                while chunk := response.read1(_CHUNK_BYTES):  # Unlike `read`, it fails if the stream is cut off.
                    archive.write(chunk)

    def _check_undisturbed(
        self, namespace: MountNamespace, trees: Mapping[str, int], snapshots: Mapping[str, Any]
    ) -> None:
        """Raise CommandError if files may have vanished in bulk. restic passes over those without an error."""
        for path, tree in trees.items():
            if not namespace.has(tree, path):
                raise CommandError(f"{path} was moved or replaced while it was saved.")
        present = {(row["Volume"], row["Name"]) for row in self._client.json("GET", "/snapshots")}
        for source, snapshot in snapshots.items():
            if (source, snapshot["Name"]) not in present:
                raise CommandError(f"The snapshot {source}@{snapshot['Name']} was removed while it was saved.")


def digest_of(path: str) -> str:
    """Return the SHA-256 of a regular file. Raises OSError."""
    with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _is_inside_saved(inventory: Inventory, path: str) -> bool:
    entry = inventory.entry_at(path)
    return entry is not None and entry.method is not Method.NONE and inventory.tree_of(entry).source != path


def _owner_of(folder: str) -> Owner:
    status = os.stat(folder)
    return Owner(status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode))


def unsaved_files(inventory: Inventory, job: Job) -> list[str]:
    """Return what the project needs and its backup lacks, apart from the entries of its inventory."""
    return list(job.files.unsaved(inventory)) if job.files else [NO_FILES]


def _print_inventory(inventory: Inventory, job: Job) -> None:
    for sentence in describe(inventory):
        say(sentence)
    if unsaved := unsaved_files(inventory, job):
        say(f"Also not saved: {', '.join(unsaved)}.")
