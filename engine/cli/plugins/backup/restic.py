"""Runs restic, which its own variables configure. It needs nothing that version 0.14 lacks.

No command takes an exclusive lock, so several projects can use a repository at once. Neither the repository's address
nor its password is in a command line, or in the message of an error: the engine records those.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import datetime
from pathlib import Path
from typing import IO, NamedTuple

from engine.cli.plugins.client import CommandError
from engine.cli.plugins.output import follow_progress
from engine.lib.printable import printable

UNREADABLE_FILES = 3
STOP_S = 10.0
_POLL_S = 0.5
_SFTP_LOST = (": connection lost", ": ssh command exited")
_OUTPUT_BYTES_MAX = 1 << 14
_REASONS = (
    ("wrong password", "the password of the repository is wrong"),
    ("empty password", "no password is set: set RESTIC_PASSWORD_FILE"),
    ("no space left", "there is no space left for the repository or for restic's cache"),
    ("SSH_FX_FAILURE", "the repository's host has refused a file, and may be full"),
    ("already locked", "the repository is locked: if no other restic uses it, run `restic unlock`"),
    ("specify repository location", "no repository is set: set RESTIC_REPOSITORY"),
    ("Is there a repository", "the repository cannot be reached, or does not exist"),
    ("unable to start the sftp session", "the repository's host cannot be reached"),
    ("ssh command exited", "the connection to the repository was lost"),
    ("connection", "the connection to the repository was lost"),
)
"""restic 0.14 has one exit code for all of these. Its own words have the address, so they only select a sentence."""


class Part(NamedTuple):
    """A snapshot of restic. `ids` begins with its own, and has the one from before a `restic copy` or `restic tag`."""

    ids: Sequence[str]
    time: datetime
    host: str
    paths: Sequence[str]


class Restic:
    """The parts of one project's backups. Methods raise CommandError.

    Attributes:
        total_bytes: How much restic has taken in, including the files that it has found unchanged.
        added_bytes: How much it has added to the repository, before compression.
    """

    def __init__(self, project: str) -> None:
        self._project = project
        self._tag = f"project={project}"
        self.index_path = f"/{project}.json"
        self.total_bytes = 0
        self.added_bytes = 0

    def path_of(self, archive: str) -> str:
        return f"/{self._project}.{archive}"

    def check_access(self) -> None:
        with _running(["--no-lock", "cat", "config"]) as output:
            output.read()

    def parts(self) -> list[Part]:
        """Return the parts, oldest first."""
        with _running(["--no-lock", "snapshots", "--json", "--tag", self._tag]) as output:
            text = output.read()
        parts = []
        for row in json.loads(text) or ():
            ids = list(filter(None, (row["id"], row.get("original"))))
            parts.append(Part(ids, datetime.fromisoformat(row["time"]), row.get("hostname", ""), row["paths"] or ()))
        return sorted(parts, key=lambda part: part.time)

    @contextmanager
    def reading(self, part: Part, path: str) -> Iterator[IO[bytes]]:
        """Yield a file, or a folder as a tar archive. The block fails at its end unless restic has given all of it."""
        with _running(["--no-lock", "dump", part.ids[0], path]) as output:
            yield output

    def save_stream(self, path: str, source: IO[bytes]) -> str:
        """Store what a file or a pipe has as one file, and return the id of that part."""
        return self._save(path, ["--stdin", "--stdin-filename", path.removeprefix("/")], source)

    def save_folder(self, folder: str, excluded: Iterable[str]) -> str:
        """Store a folder without some paths in it, and return the id of that part. No link is followed."""
        with tempfile.NamedTemporaryFile() as patterns:
            patterns.writelines(os.fsencode(_pattern(path)) + b"\n" for path in excluded)
            patterns.flush()
            return self._save(folder, ["--exclude-file", patterns.name, folder], None)

    def _save(self, name: str, words: Sequence[str], source: IO[bytes] | None) -> str:
        with _running(["backup", "--json", "--tag", self._tag, *words], source) as output:
            summary = follow_progress(_progress(name, output))
        if not (summary and summary.get("snapshot_id")):
            raise CommandError(f"restic has not stored {name}.")
        self.total_bytes += summary["total_bytes_processed"]
        self.added_bytes += summary["data_added"]
        return str(summary["snapshot_id"])


def local_repository() -> str:
    """Return the real path of the repository if it is a folder of this host, and otherwise ""."""
    location = os.environ.get("RESTIC_REPOSITORY", "")
    if not location and (file := os.environ.get("RESTIC_REPOSITORY_FILE")):
        location = Path(file).read_text(encoding="utf-8").strip()
    location = location.removeprefix("local:")
    is_remote = ":" in location.partition("/")[0]
    return "" if is_remote or not location else os.path.realpath(location)


def _pattern(path: str) -> str:
    """Return the line of an exclude file that matches only this path. restic expands variables, and trims the line."""
    if "\n" in path:
        raise CommandError(f"restic cannot leave out a path with a line break: {printable(path)}")
    special = {"$": "$$", **{character: f"\\{character}" for character in "\\*?["}}
    return "".join(f"[{character}]" if character.isspace() else special.get(character, character) for character in path)


def _progress(name: str, lines: Iterable[bytes]) -> Iterator[dict[str, object]]:
    """Translate restic's messages into a progress stream, whose result is the summary."""
    summary = None
    for line in lines:
        with suppress(ValueError):  # Some lines are not JSON.
            message = json.loads(line[max(line.find(b"{"), 0) :])
            if message.get("message_type") == "summary":
                summary = message
            elif message.get("message_type") == "status":
                detail = {"current": message.get("bytes_done", 0), "total": message.get("total_bytes", 0)}
                yield {"status": f"Saving {os.path.basename(name)}", "progressDetail": detail}
    yield {"aux": summary}


@contextmanager
def _running(words: Sequence[str], source: IO[bytes] | None = None) -> Iterator[IO[bytes]]:
    """Yield restic's output. If the block fails, restic is interrupted, so that it removes its lock."""
    with tempfile.TemporaryFile() as errors:
        try:
            process = subprocess.Popen(
                ["restic", *words],
                stdin=source or subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=errors,
            )
        except FileNotFoundError as error:
            raise CommandError("restic is not installed: `apt install restic`") from error
        assert process.stdout is not None, "PIPE was requested"
        watcher = threading.Thread(target=_stop_without_connection, args=(process, errors), daemon=True)
        watcher.start()
        try:
            yield process.stdout
            while process.stdout.read(1 << 16):
                pass
            process.wait()
        finally:
            _stop(process)
            process.stdout.close()
            watcher.join()
            complaints = _last_words(errors)
            if process.returncode:
                sys.stderr.writelines(f"restic: {printable(line)}\n" for line in complaints.splitlines())
    if process.returncode:
        raise CommandError(_reason(process.returncode, complaints))


def _stop_without_connection(process: subprocess.Popen[bytes], errors: IO[bytes]) -> None:
    """End a restic that has lost its SFTP session. It opens no other one, and version 0.14 may then hang for good."""
    while process.returncode is None:
        try:
            process.wait(_POLL_S)
        except subprocess.TimeoutExpired:
            if any(words in _last_words(errors) for words in _SFTP_LOST):
                process.kill()


def _stop(process: subprocess.Popen[bytes]) -> None:
    process.send_signal(signal.SIGINT)
    with suppress(subprocess.TimeoutExpired):
        process.wait(STOP_S)
    process.kill()
    process.wait()


def _last_words(errors: IO[bytes]) -> str:
    start = max(os.fstat(errors.fileno()).st_size - _OUTPUT_BYTES_MAX, 0)
    return os.pread(errors.fileno(), _OUTPUT_BYTES_MAX, start).decode(errors="replace")


def _reason(exit_code: int, complaints: str) -> str:
    if exit_code == UNREADABLE_FILES:
        return "restic could not read some files, which the output of `docker backup` names"
    known = (sentence for words, sentence in _REASONS if words.lower() in complaints.lower())
    return next(known, f"restic has ended with exit code {exit_code}; the output of `docker backup` has its words")
