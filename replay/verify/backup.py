"""`replay backup FOLDER`: a consistent copy of the log and its archive, also while an engine writes.

A plain copy of `events.db` is not consistent: newer pages are in the write-ahead log beside it, and both change in the
meantime. SQLite's own copy is consistent, because it reads the file in one transaction. That copy lists the archive's
files (segments), which never change and are copied next. Images, volumes and layers are not part of the log.
"""

import contextlib
import os
import shutil
import sqlite3
from pathlib import Path

from engine.eventlog.archive.segment import SegmentError
from engine.eventlog.archive.store import FOLDER, manifest
from engine.eventlog.codec import LogError
from engine.lib.files import sync_path
from replay.log.reader import UNREADABLE, open_read_only
from replay.verify.hash_chain import Verification, verify
from replay.verify.rewind import rewind

ATTEMPTS = 3
"""Retention may replace a segment after the manifest was copied."""


def backup(log: Path, folder: Path, *, keys: bool, processes: int = 1, until: int = 0) -> Verification:
    """Copy a log, and verify the copy. After an error the folder is unchanged.

    Args:
        log: The path of `events.db`.
        folder: An empty or new folder.
        keys: Also copy the keys of encrypted values.
        processes: How many processes may verify the copy in parallel.
        until: Cut the copy of a swarm's log at this position; 0 keeps all of it.

    Raises:
        LogError: The folder is not empty, or the log cannot be read.
        OSError: A file cannot be copied.
    """
    is_new_folder = not folder.exists()
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    if any(folder.iterdir()):
        raise LogError(f"{folder} is not empty: a backup needs an empty folder")
    try:
        for attempt in range(ATTEMPTS):
            _copy_database(log, folder / "events.db")
            try:
                _copy_archive(log.parent / FOLDER, folder)
                break
            except FileNotFoundError:
                if attempt == ATTEMPTS - 1:
                    raise
        if until:
            rewind(folder / "events.db", until)
        if keys and log.with_name("keys").exists():  # of a swarm
            sync_path(Path(shutil.copy(log.with_name("keys"), folder)))
        elif keys:
            _copy_database(log.with_name("keys.db"), folder / "keys.db")
        return verify(folder / "events.db", processes=processes)
    except BaseException:
        shutil.rmtree(folder, ignore_errors=True)
        if not is_new_folder:
            folder.mkdir(mode=0o700, exist_ok=True)
        raise


def _copy_database(source: Path, target: Path) -> None:
    """Copy one moment of a database, with mode 0600 and an fsync."""
    target.unlink(missing_ok=True)
    os.close(os.open(target, os.O_CREAT | os.O_EXCL | os.O_WRONLY | os.O_CLOEXEC, 0o600))
    try:
        with contextlib.ExitStack() as stack:
            source_connection = stack.enter_context(contextlib.closing(open_read_only(source, stack)))
            target_connection = stack.enter_context(contextlib.closing(sqlite3.connect(target)))
            source_connection.backup(target_connection)
    except UNREADABLE as error:
        raise LogError(f"{source} cannot be copied: {error} (see `replay verify`)") from error
    sync_path(target)


def _copy_archive(archive: Path, folder: Path) -> None:
    """Copy the segments in the copied manifest, with their state snapshots.

    Raises:
        FileNotFoundError: Retention has replaced a segment in the meantime.
        LogError: The manifest is damaged.
    """
    with contextlib.closing(sqlite3.connect(f"file:{folder / 'events.db'}?mode=ro&immutable=1", uri=True)) as copied:
        try:
            segments = manifest(copied)
        except (*UNREADABLE, SegmentError) as error:
            raise LogError(f"the list of segments cannot be read: {error} (see `replay verify`)") from error
    if not segments:
        return
    target = folder / FOLDER
    target.mkdir(mode=0o700, exist_ok=True)
    for segment in segments:
        if not (target / segment.name).exists():
            shutil.copyfile(archive / segment.name, target / segment.name)
            sync_path(target / segment.name)
        with contextlib.suppress(FileNotFoundError):  # most segments have none, and without it only reading is slower
            shutil.copyfile(archive / segment.states_name, target / segment.states_name)
    named = {name for segment in segments for name in (segment.name, segment.states_name)}
    for path in target.iterdir():
        if path.name not in named:
            path.unlink()
    sync_path(target)
