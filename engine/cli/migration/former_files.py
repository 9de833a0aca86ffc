"""Moves into the log what versions up to 0.4.0 have recorded about a migration in files of the data root."""

from __future__ import annotations

from pathlib import Path

import httpx
import msgspec

from engine.aggregates.system.imports import ReportImport
from engine.cli.migration import progress
from engine.cli.migration.client import (
    get,
    read_status,
    report,
)
from engine.lib.files import exists

_AFTER_RETURN = "migration-ended.json"


class _Records(msgspec.Struct):
    """`imported` has what the import was going to add. Only the files of those versions have `volumes`."""

    step: progress.Step
    volumes: dict[str, str] | None = None
    imported: set[str] = set()
    left_behind: dict[str, str] = {}


async def move_to_log(data_root: Path, ishmael: httpx.AsyncClient) -> None:
    """Do nothing if there are no such records. After an interruption it can be repeated."""
    for file in filter(exists, (data_root / _AFTER_RETURN, data_root / progress.FILE)):
        records = msgspec.json.decode(file.read_bytes(), type=_Records)
        if records.volumes is None:
            continue
        status = await read_status(ishmael)
        is_in_docker = records.step is progress.Step.START_DOCKER
        arrived = records.imported.difference(status.recorded.reserved, records.left_behind)
        has_imported = records.step in (progress.Step.IMPORT, progress.Step.START_ISHMAEL, progress.Step.DONE)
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
            progress.save(file, msgspec.json.decode(file.read_bytes(), type=progress.Progress))
