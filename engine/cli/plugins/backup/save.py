"""Makes one backup. The engine takes its snapshot and records the end; this client lets restic store the files."""

import hashlib
import os
import stat
import sys
import tempfile
import traceback
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import IO, Any, NamedTuple
from urllib.parse import quote

import msgspec

from engine.cli.plugins.backup import objects
from engine.cli.plugins.backup.containers import PLACEHOLDER
from engine.cli.plugins.backup.index import (
    IMAGES_NAME,
    INDEX_NAME,
    Deployment,
    Index,
    Owner,
    saved_links,
    saved_trees,
)
from engine.cli.plugins.backup.namespace import READ_ONLY, MountNamespace, mount_namespace
from engine.cli.plugins.backup.project_files import ProjectFiles, find_files
from engine.cli.plugins.backup.restic import Restic
from engine.cli.plugins.backup.view import mount_layers, plan_view
from engine.cli.plugins.client import Client, CommandError, ConnectionLostError
from engine.cli.plugins.output import print_table, print_warnings, say
from engine.formats.project.inventory import Category, Inventory, Kind, Method, folders_above
from engine.formats.project.listing import describe, with_reason
from engine.formats.project.messages import BackupPlan
from engine.lib import shell
from engine.lib.gocompat.units import human_size
from engine.lib.printable import printable

_CHUNK_BYTES = 1 << 20


class Options(NamedTuple):
    """The options of a run.

    Attributes:
        restic: The repository; None for a dry run.
        excluded: The values of `--exclude`: names of volumes, and absolute paths.
        every_ns: The interval at which backups are due; 0 keeps the one that was set before.
        scratch_folder: A folder in the engine's data root. In a backup, it has the index and the images.
        writable_folders: The real paths that containers can write.
        is_for_all: It is `docker backup --all`, whose `excluded` may be about other projects.
        given_files: The Compose files that the user has named.
    """

    restic: Restic | None
    excluded: Sequence[str]
    every_ns: int
    scratch_folder: str
    writable_folders: Sequence[str]
    is_for_all: bool
    given_files: Deployment | None


class Result(NamedTuple):
    """What a backup has saved. `gaps` is what the project needs and the backup lacks, beside its inventory."""

    inventory: Inventory
    gaps: Sequence[str]

    @property
    def has_failed(self) -> bool:
        """Whether a source has a fault. All others are stored."""
        return any(entry.is_undecided and entry.obstacle and entry.obstacle.is_fault for entry in self.inventory)


def back_up(client: Client, project: str, options: Options) -> Result | None:
    """Make a backup, let the engine record its end, and print the result. Return None if nothing was stored.

    Raises:
        ConnectionLostError: The engine has gone.
    """
    backup = None
    with ExitStack() as run:  # A run that is closed before its report counts as interrupted.
        try:
            files = find_files(client, project, options.writable_folders, options.given_files)
            backup = _Backup(client, project, files, options)
            return backup.save(options.restic, run) if options.restic else backup.print_plan()
        except ConnectionLostError:
            raise
        except Exception as error:
            if not isinstance(error, CommandError | OSError):
                traceback.print_exc()
            if options.restic:
                report_failure(client, project, error, options.every_ns, backup.run_id if backup else "")
            print(printable(f"The backup of {project} has failed: {error}"), file=sys.stderr, flush=True)
            return None


def report_failure(client: Client, project: str, error: BaseException, every_ns: int = 0, run_id: str = "") -> None:
    """Let the engine raise its warning, because nobody may be reading this output. It may be away itself."""
    failure = f"`docker backup` {'was interrupted' if isinstance(error, KeyboardInterrupt) else 'has crashed'}"
    if isinstance(error, CommandError | OSError):
        failure = str(error)
    with suppress(CommandError):
        client.post_json(path_of(project, "/report"), {"Run": run_id, "Failure": failure, "Every": every_ns})


def path_of(project: str, verb: str = "") -> str:
    """Return the path of a request about a project's backups."""
    return f"/backups/{quote(project, safe='')}{verb}"


class _Backup:
    """One run of `back_up`. Methods raise CommandError and OSError.

    Attributes:
        run_id: The engine's name for the run, once it has begun.
    """

    def __init__(self, client: Client, project: str, files: ProjectFiles, options: Options) -> None:
        self._client = client
        self._project = project
        self._files = files
        self._scratch_folder = options.scratch_folder
        self._request = {
            "Services": files.services,
            "Folder": files.deployment.folder if files.deployment else "",
            "Files": sorted(files.files),
            "Excluded": options.excluded,
            "Every": options.every_ns,
            "IsForAll": options.is_for_all,
        }
        self.run_id = ""

    def print_plan(self) -> Result:
        """Print what a backup would save, with the sizes."""
        plan = msgspec.convert(self._client.post_json(path_of(self._project, "/plan"), self._request), BackupPlan)
        result = self._announce(plan)
        sizes = {source: human_size(size) for source, size in plan.sizes.items()}
        trees = saved_trees(plan.inventory)
        print_table(("SOURCE", "SIZE"), ((tree.name, sizes.get(tree.source, "unknown")) for tree in trees))
        print_warnings(_warnings(plan, "would lack"))
        return result

    def save(self, restic: Restic, run: ExitStack) -> Result:
        """Store the project as one snapshot of restic. After a failure, the repository has no new snapshot."""
        client, project = self._client, self._project
        earlier_ids = restic.snapshot_ids(project)
        messages = run.enter_context(closing(client.messages("POST", path_of(project, "/run"), None, self._request)))
        plan, snapshots = self._await_snapshots(messages)
        result = self._announce(plan)
        index = self._index(plan, result.gaps, restic)
        if by_digest := [image.digest for image in index.images if image.digest]:
            say(
                "These images are saved only by digest, and a restore pulls them from their registries: "
                f"{', '.join(by_digest)}."
            )
        if whole := [(image.names or [image.image_id])[0] for image in index.images if not image.digest]:
            say(f"These images are saved in full: {', '.join(whole)}.")
        with mount_namespace() as namespace:
            own_files = [f"{self._scratch_folder}/{name}" for name in (INDEX_NAME, IMAGES_NAME)]
            whole_images = [image.image_id for image in index.images if not image.digest]
            own_files = own_files if whole_images else own_files[:1]
            os.makedirs(restic.cache, 0o700, exist_ok=True)
            locations = {source: os.path.realpath(snapshot["Path"]) for source, snapshot in snapshots.items()}
            view = plan_view(index, locations, plan.writable_folders, own_files)
            with tempfile.NamedTemporaryFile(dir=self._scratch_folder, delete=False) as archive:
                try:
                    archive_tree = namespace.clone(archive.name, READ_ONLY)
                    trees = mount_layers(namespace, view.layers)
                    self._add_own_files(namespace, index, archive_tree)
                finally:
                    os.unlink(archive.name)  # The mount keeps the file, and nothing is left if this is killed.
                self._write_images(whole_images, archive)
            with restic.forgetting_on_error(project, earlier_ids):
                saved = restic.backup(namespace, project, plan.group, view.paths, view.excluded, earlier_ids)
                self._check_undisturbed(namespace, trees, snapshots)
        backup_id = saved.snapshot_id[:8]
        client.post_json(path_of(project, "/report"), {"Run": self.run_id, "BackupId": backup_id})
        print_warnings(warnings := list(_warnings(plan, "lacks")))
        state = "is stored, but lacks the data that the warnings above name" if warnings else "is complete"
        total, added = human_size(saved.total_bytes), human_size(saved.added_bytes)
        say(
            f"The backup {backup_id} of {project} {state}. "
            f"Its size is {total}, and it has added {added} to the repository."
        )
        return result

    def _await_snapshots(self, messages: Iterator[Mapping[str, Any]]) -> tuple[BackupPlan, Mapping[str, Any]]:
        """Return the engine's plan, and the `Name` and the `Path` of each of its snapshots by the source."""
        for message in messages:
            if "Run" in message:
                self.run_id = message["Run"]
            elif "Status" in message:
                say(message["Status"])
            elif "Plan" in message:  # It comes again if an upgrade has begun meanwhile.
                plan = msgspec.convert(message["Plan"], BackupPlan)
            elif "Snapshots" in message:
                return plan, message["Snapshots"]
        raise ConnectionLostError("The connection to the engine was lost.")

    def _index(self, plan: BackupPlan, gaps: Sequence[str], restic: Restic) -> Index:
        client, files, inventory = self._client, self._files, plan.inventory
        trees = saved_trees(inventory)
        found = (client.json("GET", f"/volumes/{tree.source}") for tree in trees if tree.kind is Kind.VOLUME)
        volumes = {volume["Name"]: objects.describe_saved_volume(volume) for volume in found}
        containers = [objects.describe_container(client, *pair, volumes) for pair in plan.containers.items()]
        waiting = [container.name for container in containers if container.inspected["Path"].startswith(PLACEHOLDER)]
        if waiting and not any(container.inspected["State"]["Running"] for container in containers):
            raise CommandError(
                f"The container {waiting[0]} is not fully restored yet. "
                "Run `docker backup restore` again, or deploy the project."
            )
        inspected = [container.inspected for container in containers if container.blueprint]
        attached = (name for found in inspected for name in found["NetworkSettings"]["Networks"])
        mounted = (mount["Name"] for found in inspected for mount in found["Mounts"] if mount["Type"] == "volume")
        paths = (*(tree.source for tree in trees), *(path for path, _ in saved_links(inventory)))
        parents = {folder for path in paths for folder in folders_above(path)}
        return Index(
            inventory=inventory,
            deployment=files.deployment,
            volumes=volumes,
            digests={tree.source: digest_of(tree.source) for tree in trees if tree.category is Category.PROJECT_FILE},
            parents={folder: _owner_of(folder) for folder in parents},
            writable_folders=plan.writable_folders,
            shared={path: name for path, name in plan.other_projects.items() if _is_inside_saved(inventory, path)},
            repository_paths=list(filter(None, (restic.repository, restic.cache))),
            images=objects.describe_images(client, containers, self._further_images(plan)),
            containers=containers,
            networks=objects.describe_networks(client, (*attached, *files.networks)),
            external_volumes=objects.describe_volumes(client, {*mounted, *files.volumes} - volumes.keys()),
            mount_points=plan.mount_points,
            unsaved=[*map(with_reason, inventory.unsaved()), *gaps, *(f"the container {n}" for n in waiting)],
            lost=list(plan.lost),
        )

    def _announce(self, plan: BackupPlan) -> Result:
        """Print what is saved, and what is not."""
        lacking = sorted(self._files.images - self._further_images(plan).keys())
        gaps = [
            *self._files.unsaved(plan.inventory),
            *(f"the image {n} (it is not on this host, or its version was rolled back)" for n in lacking),
        ]
        for sentence in describe(plan.inventory):
            say(sentence)
        if gaps:
            say(f"Also not saved: {', '.join(gaps)}.")
        return Result(plan.inventory, gaps)

    def _further_images(self, plan: BackupPlan) -> dict[str, str]:
        """Return the ids of the images that no container has, by their names."""
        ids = {name: objects.id_of_image(self._client, name) for name in self._files.images}
        return {name: image_id for name, image_id in ids.items() if image_id and image_id not in plan.held_images}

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
                raise CommandError(f"{path} was moved or replaced during the backup. Run the backup again.")
        present = {(row["Volume"], row["Name"]) for row in self._client.json("GET", "/snapshots")}
        for source, snapshot in snapshots.items():
            if (source, snapshot["Name"]) not in present:
                raise CommandError(
                    f"The snapshot {source}@{snapshot['Name']} was removed during the backup. Run the backup again."
                )


def _warnings(plan: BackupPlan, verb: str) -> Iterator[str]:
    yield from (f"the backup {verb} {sentence}." for sentence in plan.undecided)
    if plan.lost:
        problem = (
            f"the backup {verb} the files that have disappeared from {', '.join(plan.lost)} since an earlier backup"
        )
        reset = shell.command(t"docker backup reset {plan.inventory.project}")
        yield (
            f"{problem}. The older backups, which have those files, are kept. "
            f"If you no longer need the files, run `{reset}` to clear this warning."
        )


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
