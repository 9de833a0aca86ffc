"""Saves and restores the engine's configuration, together with the names of the host's projects.

That is one more snapshot of restic for each run of `docker backup --all`. Functions raise CommandError and OSError.
"""

import os
from collections.abc import Iterator
from pathlib import Path

import msgspec
from msgspec.structs import replace

from engine.cli.plugins.backup import places
from engine.cli.plugins.backup.namespace import mount_namespace
from engine.cli.plugins.backup.restic import HOST_BACKUP, Restic, Stored
from engine.formats.project.inventory import LeftOut
from engine.lib.files import has_entry, is_directory, is_file
from engine.lib.removal import temporary_folder

INDEX_NAME = "docker-backup-host.json"


class HostIndex(msgspec.Struct, frozen=True, kw_only=True):
    """The content of INDEX_NAME.

    Attributes:
        projects: The projects that the host had.
        left_out: The volumes and the writable binds that none of them had, each with the reason.
        configuration: The real path of the saved folder or file; "" if the engine had none.
    """

    projects: list[str]
    left_out: dict[str, LeftOut] = {}
    configuration: str = ""
    is_file: bool = False

    def about_left_out(self) -> Iterator[str]:
        for reason in LeftOut:
            if names := [name for name, found in self.left_out.items() if found is reason]:
                listed = f"{len(names)} volumes and bind mounts" if reason is LeftOut.ORCHESTRATED else ", ".join(names)
                yield f"The backups do not include {reason.value}: {listed}."


def configuration_of(config_file: str) -> str:
    """Return the engine's own folder, which may also have keys and certificates; or only a daemon.json elsewhere."""
    folder = os.path.dirname(config_file)
    return folder if os.path.basename(folder) == "ishmael" else config_file


def save_configuration(restic: Restic, path: str, index: HostIndex, scratch_folder: str) -> str:
    """Store a path from `configuration_of`, which may be missing, and return the id of restic's snapshot."""
    saved = os.path.realpath(path) if is_directory(path) or is_file(path) else ""
    index = replace(index, configuration=saved, is_file=is_file(path))
    index_file = Path(scratch_folder, INDEX_NAME)
    earlier_ids = restic.snapshot_ids(HOST_BACKUP)
    with mount_namespace() as namespace, restic.forgetting_on_error(HOST_BACKUP, earlier_ids):
        namespace.cover(scratch_folder)
        namespace.run(lambda: index_file.write_bytes(msgspec.json.format(msgspec.json.encode(index))))
        return restic.backup(
            namespace, HOST_BACKUP, "", list(filter(None, (saved, str(index_file)))), (), earlier_ids
        ).snapshot_id


def restore_configuration(
    restic: Restic, stored: Stored, index: HostIndex, destination: str, scratch_folder: str
) -> None:
    """Write the configuration to a path, all at once, unless that exists. `index.configuration` must not be ""."""
    if has_entry(destination):
        return
    parent = os.path.realpath(os.path.dirname(destination))
    os.makedirs(parent, exist_ok=True)
    with temporary_folder(parent, ".restore-") as folder:
        written = f"{folder}/configuration"
        places.create_empty(written, {}, is_file=index.is_file)
        skipped = [stored.path_named(INDEX_NAME)]
        places.write(restic, stored.snapshot_id, {index.configuration: written}, skipped, scratch_folder)
        os.rename(written, destination)
