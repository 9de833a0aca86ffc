"""The file that says which step of a migration is due. It must be readable while neither engine runs.

What was imported, and what was used since, is in the log (`ImportStatus`).
"""

import enum
from pathlib import Path
from typing import Any

import httpx
import msgspec

from engine.aggregates.system.imports import ReportImport
from engine.cli.migration.client import get, read_status, report
from engine.cli.migration.docker_root import DockerRoot
from engine.drivers.linux import libc
from engine.lib.files import exists

FILE = "migration.json"
_AFTER_RETURN = "migration-ended.json"
"""Only version 0.4.0 wrote it."""


class Step(enum.Enum):
    """What a migration does next. The last three are the way back."""

    STOP_DOCKER = "stop Docker"
    IMPORT = "import"
    START_ISHMAEL = "start Ishmael"
    DONE = "done"
    GIVE_UP = "remove what was imported"
    STOP_ISHMAEL = "stop Ishmael"
    START_DOCKER = "start Docker"


class Progress(msgspec.Struct, kw_only=True):
    """The step that is due, and what it needs to know about Docker and the host.

    Attributes:
        containerd_root: "" for the default.
        driver: Docker's storage driver; "" if it is unknown.
        bridges: The bridges that Docker has created.
        units: The units to start at the end.
        containers: The names of the containers to start at the end.
        images: The names of Docker's containers, each with its image's id, which the import may change.
        newer_images: The `Images` that Docker gets on the way back.
        mounts: The volumes of each of Docker's containers, by their paths in it.
        targets: For an anonymous volume that was created again in Ishmael, the one that Docker has in its place.
        addresses: See `importer.Addresses`.
        needs: For each of Docker's containers, those that must start before it.
        disks: The mount points without which the import would read or fill the folders below them.
        settings: The changes of daemon.json.
    """

    step: Step
    docker_root: str
    containerd_root: str
    bridges: list[str]
    units: list[str]
    driver: str = ""
    containers: set[str] = set()
    images: dict[str, str] = {}
    newer_images: dict[str, str] = {}
    mounts: dict[str, dict[str, str]] = {}
    targets: dict[str, str] = {}
    addresses: dict[str, dict[str, list[str]]] = {}
    needs: dict[str, list[str]] = {}
    disks: set[str] = set()
    settings: dict[str, tuple[Any, Any]] = {}

    @property
    def root(self) -> DockerRoot:
        containerd = Path(self.containerd_root).resolve() if self.containerd_root else None
        return DockerRoot(Path(self.docker_root).resolve(), containerd, self.driver)


def save(file: Path, progress: Progress) -> None:
    """Replace the file, all or nothing."""
    staged = file.with_suffix(".new")
    staged.write_bytes(msgspec.json.encode(progress))
    libc.syncfs(file.parent)
    staged.rename(file)
    libc.syncfs(file.parent)


class _FormerRecords(msgspec.Struct):
    """`imported` has what the import was going to add. Only the files of versions up to 0.4.0 have `volumes`."""

    step: Step
    volumes: dict[str, str] | None = None
    imported: set[str] = set()
    left_behind: dict[str, str] = {}


async def upgrade_records(data_root: Path, ishmael: httpx.AsyncClient) -> None:
    """Move into the log what versions up to 0.4.0 have recorded in files. It can be repeated."""
    for file in filter(exists, (data_root / _AFTER_RETURN, data_root / FILE)):
        records = msgspec.json.decode(file.read_bytes(), type=_FormerRecords)
        if records.volumes is None:
            continue
        status = await read_status(ishmael)
        is_in_docker = records.step is Step.START_DOCKER
        arrived = records.imported.difference(status.recorded.reserved, records.left_behind)
        has_imported = records.step in (Step.IMPORT, Step.START_ISHMAEL, Step.DONE)
        running = {row["Id"] for row in await get(ishmael, "/containers/json")}
        command = ReportImport(
            unfinished=status.recorded.unfinished,
            added=tuple(sorted(records.imported)),
            imported=dict.fromkeys(sorted(arrived), "") if has_imported else {},
            left_behind=tuple(records.left_behind),
            runs={key: runs for key, runs in status.runs.items() if is_in_docker and key not in running},
            fingerprints=records.volumes,
        )
        await report(ishmael, command)
        if file.name == _AFTER_RETURN:
            file.unlink()
        else:
            save(file, msgspec.json.decode(file.read_bytes(), type=Progress))
