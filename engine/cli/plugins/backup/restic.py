"""Runs restic, which its own variables configure.

Neither the repository's address nor its password is in a command line, or in the message of an error: the engine
records those.
"""

import json
import os
import selectors
import signal
import socket
import subprocess
import sys
import tempfile
from collections import deque
from collections.abc import Callable, Generator, Iterator, Mapping, MutableMapping, Sequence
from contextlib import contextmanager, suppress
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import IO, Any, NamedTuple

import msgspec

from engine.cli.plugins.backup.namespace import MountNamespace, interrupt_with_parent
from engine.cli.plugins.client import CommandError
from engine.cli.plugins.output import follow_progress
from engine.lib import shell
from engine.lib.gocompat.units import human_size
from engine.lib.printable import printable

TAG = "docker-backup"
"""Every backup has this tag, `project=NAME` and `group=NAME`. Those of version 0.7 have only the second."""
VERSION_MIN = (0, 18)
"""Earlier versions fail on a file that vanishes while its folder is read."""
STOP_S = 10.0
HOST_BACKUP = ""
"""Stands for a project's name in the backup of the engine's configuration, whose second tag is `configuration`."""
_HOST_TAG = "configuration"
_VARIABLES = ("RESTIC_", "AWS_", "AZURE_", "B2_", "GOOGLE_", "OS_", "RCLONE_", "ST_")
"""The beginnings of the names of restic's variables, and of those for its kinds of storage."""
_WHERE_TO_GET_IT = "Debian 13 has it as a package. For other systems, see https://restic.net/#installation"
_SFTP_LOST = (": connection lost", ": ssh command exited")
_SKIPPED = " does not exist, skipping"
_INDEX_BYTES_MAX = 64 << 20
_COMPLAINTS_MAX = 50
_SHOWN_LENGTH_MAX = 300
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
"""restic has one exit code for most of these. Its own words have the address, so they only select a sentence."""


class Stored(NamedTuple):
    """A snapshot of restic that `docker backup` has made.

    Attributes:
        project: The project's name, or HOST_BACKUP.
        size_bytes: The size of its files; 0 if that is not known.
        is_legacy: It is a part of a backup of version 0.7.
    """

    snapshot_id: str
    project: str
    host: str
    time: datetime
    paths: Sequence[str]
    size_bytes: int
    is_legacy: bool
    group: str = ""

    @property
    def when(self) -> str:
        return f"{self.time.astimezone():%Y-%m-%d %H:%M}"

    def path_named(self, name: str) -> str:
        """Return the one of `paths` that is a file with this name. Raises CommandError."""
        if not (path := next((path for path in self.paths if os.path.basename(path) == name), "")):
            raise CommandError(f"The backup {self.snapshot_id[:8]} does not contain the file {name}.")
        return path


class Saved(NamedTuple):
    """A new snapshot, the size of its files, and how much it has added to the repository before compression."""

    snapshot_id: str
    total_bytes: int
    added_bytes: int


class FileError(NamedTuple):
    """An error of restic about one file."""

    path: str
    message: str


def take_variables(environment: MutableMapping[str, str]) -> dict[str, str]:
    """Return a copy of an environment for restic, and remove restic's variables from the original.

    A Compose file can put any variable into a container, so no other program may inherit the repository's secrets.
    """
    copy = dict(environment)
    for name in [name for name in environment if name.startswith(_VARIABLES)]:
        del environment[name]
    return copy


class Restic:
    """One repository. Methods raise CommandError and OSError.

    Attributes:
        host: The name under which this host's snapshots are stored.
        repository: The real path of the repository if it is a folder of this host, and otherwise "".
        cache: The real path of restic's cache.
    """

    def __init__(self, environment: Mapping[str, str]) -> None:
        self.host = environment.get("RESTIC_HOST") or socket.gethostname()
        self.repository = _local_repository(environment)
        caches = environment.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
        self.cache = os.path.realpath(environment.get("RESTIC_CACHE_DIR") or f"{caches}/restic")
        # A backup follows no link in the folders that it saves, and restic's own files may lie in one of them.
        self._environment = {**environment, "RESTIC_CACHE_DIR": self.cache}
        if self.repository:
            self._environment["RESTIC_REPOSITORY"] = self.repository
            self._environment.pop("RESTIC_REPOSITORY_FILE", None)
        if password_file := environment.get("RESTIC_PASSWORD_FILE"):
            self._environment["RESTIC_PASSWORD_FILE"] = os.path.realpath(password_file)

    def check_version(self) -> None:
        with self._reading(["version"]) as output:
            version = output.read().decode(errors="replace").removeprefix("restic ").partition(" ")[0]
        numbers = tuple(int(number) for number in version.split(".")[:2] if number.isdecimal())
        if numbers < VERSION_MIN:
            raise CommandError(f"restic {version} is too old: version 0.18 or later is needed. {_WHERE_TO_GET_IT}")

    def stored(self) -> list[Stored]:
        """Return the snapshots of all hosts and projects, oldest first."""
        with self._reading(["--no-lock", "snapshots", "--json"]) as output:
            text = output.read()
        found = (_stored(row) for row in json.loads(text) or ())
        return sorted(filter(None, found), key=lambda stored: stored.time)

    @contextmanager
    def dump(self, snapshot_id: str, path: str) -> Iterator[IO[bytes]]:
        """Yield a file of a snapshot. The block fails at its end unless restic has given all of it."""
        with self._reading(["--no-lock", "dump", snapshot_id, path]) as output:
            yield output

    def read_index[T](self, stored: Stored, name: str, kind: type[T]) -> T:
        with self.dump(stored.snapshot_id, stored.path_named(name)) as file:
            text = file.read(_INDEX_BYTES_MAX)
        try:
            return msgspec.json.decode(text, type=kind)
        except (ValueError, RecursionError) as error:
            raise CommandError(f"The file that lists the backup's contents is not valid: {error}") from error

    def files(self, snapshot_id: str, folder: str) -> Generator[str]:
        """Yield the paths that a snapshot has below a folder, except directories and names that are not UTF-8."""
        with self._reading(["--no-lock", "ls", "--json", "--recursive", snapshot_id, folder]) as output:
            for node in map(json.loads, output):
                if node.get("type", "dir") != "dir" and "\ufffd" not in node["path"]:
                    yield node["path"]

    def backup(
        self,
        namespace: MountNamespace,
        project: str,
        group: str,
        paths: Sequence[str],
        excluded: Sequence[str],
        earlier_ids: Sequence[str],
    ) -> Saved:
        """Store paths as they are inside a namespace, without those that match the patterns `excluded`.

        restic is interrupted at its first error about a file. It may have stored a snapshot all the same.
        """

        def interrupt(error: FileError) -> None:
            reason = error.message.rpartition(": ")[2]
            raise CommandError(f"restic cannot read {_abridged(error.path)}: {_abridged(reason)}")

        tags = [_HOST_TAG] if project == HOST_BACKUP else [f"project={project}", f"group={group}"]
        words = ["backup", "--no-scan", *(f"--tag={tag}" for tag in (TAG, *tags))]
        words += (f"--parent={parent}" for parent in earlier_ids[-1:])  # Its paths and its group may have been others.
        summary = self._transfer(namespace, [*words, *_options(excluded), "--", *paths], "Saved", interrupt)
        if not summary.get("snapshot_id"):
            raise CommandError("restic has finished without storing a backup.")
        return Saved(summary["snapshot_id"], summary["total_bytes_processed"], summary["data_added"])

    def restore(
        self,
        namespace: MountNamespace,
        snapshot_id: str,
        target: str,
        excluded: Sequence[str],
        on_error: Callable[[FileError], None],
    ) -> None:
        """Write a snapshot below a folder inside a namespace. `on_error` raises, or takes care of that file."""
        words = ["--no-lock", "restore", snapshot_id, f"--target={target}", "--sparse", *_options(excluded)]
        self._transfer(namespace, words, "Restored", on_error)

    def snapshot_ids(self, project: str) -> list[str]:
        """Return the ids of a project's snapshots from this host, oldest first."""
        return [stored.snapshot_id for stored in self.stored() if (stored.project, stored.host) == (project, self.host)]

    @contextmanager
    def forgetting_on_error(self, project: str, earlier_ids: Sequence[str]) -> Iterator[None]:
        """If the block fails, remove what it has stored: `restic forget` could keep that instead of a good backup."""
        try:
            yield
        except BaseException as error:
            new_ids = []
            try:
                if new_ids := sorted({*self.snapshot_ids(project)} - {*earlier_ids}):
                    # This needs the repository for itself, so it waits a while for other backups.
                    with self._reading(["forget", "--retry-lock=1m", *new_ids]):
                        pass
            except CommandError:
                if new_ids:
                    command = shell.command(t"restic forget {[snapshot_id[:8] for snapshot_id in new_ids]}")
                    problem = "restic has stored an incomplete backup, and could not delete it"
                    raise CommandError(f"{problem}. To delete it, run `{command}`.") from error
            raise

    def _transfer(
        self, namespace: MountNamespace, words: Sequence[str], verb: str, on_error: Callable[[FileError], None]
    ) -> Mapping[str, Any]:
        """Run a command that reports its progress, and return its summary."""
        complaints = deque[str](maxlen=_COMPLAINTS_MAX)
        summary: dict[str, Any] = {}
        handled_count = 0

        def progress() -> Iterator[dict[str, str]]:
            nonlocal handled_count
            for line in _lines(process):
                message = _message(line)
                if message.get("message_type") == "summary":
                    summary.update(message)
                elif message.get("message_type") == "status":
                    yield {
                        "status": f"{verb} {human_size(message.get('bytes_done') or message.get('bytes_restored', 0))}"
                    }
                elif error := _file_error(line, message):
                    on_error(error)
                    handled_count += 1
                else:
                    complaints.append(message.get("message", line))
                    if any(words in line for words in _SFTP_LOST):  # restic opens no other session, and may hang.
                        process.kill()

        process = namespace.run(partial(self._start, ["--json", *words], subprocess.PIPE))
        try:
            follow_progress(progress())
            process.wait()
        finally:
            _stop(process)
        has_only_handled_errors = handled_count and any(f"There were {handled_count} errors" in c for c in complaints)
        if process.returncode and not has_only_handled_errors:
            raise _failure(process.returncode, "\n".join(complaints))
        return summary

    @contextmanager
    def _reading(self, words: Sequence[str]) -> Iterator[IO[bytes]]:
        """Yield the output of a command."""
        with tempfile.TemporaryFile() as errors:
            process = self._start(words, errors)
            assert process.stdout is not None, "PIPE was requested"
            try:
                yield process.stdout
                while process.stdout.read(1 << 16):
                    pass
                process.wait()
            finally:
                _stop(process)
            if process.returncode:
                errors.seek(0)
                lines = (line.decode(errors="replace").rstrip() for line in deque(errors, _COMPLAINTS_MAX))
                raise _failure(process.returncode, "\n".join(_message(line).get("message", line) for line in lines))

    def _start(self, words: Sequence[str], errors: IO[bytes] | int) -> subprocess.Popen[bytes]:
        """Start restic. It must not outlive this command, after which the engine removes the files that it reads."""
        try:
            return subprocess.Popen(
                ["restic", *words],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=errors,
                env=self._environment,
                preexec_fn=interrupt_with_parent,
            )
        except FileNotFoundError as error:
            raise CommandError(f"restic is not installed. {_WHERE_TO_GET_IT}") from error


def _local_repository(environment: Mapping[str, str]) -> str:
    location = environment.get("RESTIC_REPOSITORY", "")
    if not location and (file := environment.get("RESTIC_REPOSITORY_FILE")):
        location = Path(file).read_text(encoding="utf-8").strip()
    location = location.removeprefix("local:")
    is_remote = ":" in location.partition("/")[0]
    return "" if is_remote or not location else os.path.realpath(location)


def _stored(row: Mapping[str, Any]) -> Stored | None:
    tags = row.get("tags") or ()
    values = dict(tag.split("=", 1) for tag in tags if "=" in tag)
    project = HOST_BACKUP if TAG in tags and _HOST_TAG in tags else values.get("project")
    if project is None:
        return None
    size_bytes = (row.get("summary") or {}).get("total_bytes_processed", 0)
    time = datetime.fromisoformat(row["time"])
    host, group = row.get("hostname", ""), values.get("group", "")
    return Stored(row["id"], project, host, time, row["paths"] or (), size_bytes, TAG not in tags, group)


def _options(excluded: Sequence[str]) -> list[str]:
    return [f"--exclude={pattern}" for pattern in excluded]


def _lines(process: subprocess.Popen[bytes]) -> Iterator[str]:
    """Yield the lines of a process's output and of its errors as they come, until its output ends."""
    assert process.stdout is not None, "PIPE was requested"
    assert process.stderr is not None, "PIPE was requested"
    pending = {process.stdout.fileno(): b"", process.stderr.fileno(): b""}
    with selectors.DefaultSelector() as selector:
        for fd in pending:
            selector.register(fd, selectors.EVENT_READ)
        # A child of restic, such as ssh, may keep the pipe of the errors open after restic has ended.
        while ready := selector.select(None if process.stdout.fileno() in selector.get_map() else 0):
            for key, _ in ready:
                if not (chunk := os.read(key.fd, 1 << 16)):
                    selector.unregister(key.fd)
                *lines, pending[key.fd] = (pending[key.fd] + chunk).split(b"\n")
                yield from (line.decode(errors="replace") for line in lines)


def _message(line: str) -> Mapping[str, Any]:
    with suppress(ValueError):  # Some lines are not JSON.
        if isinstance(message := json.loads(line.removeprefix("\x1b[2K")), dict):
            return message
    return {}


def _file_error(line: str, message: Mapping[str, Any]) -> FileError | None:
    if line.endswith(_SKIPPED):
        return FileError(line.removesuffix(_SKIPPED), "it has vanished")
    if message.get("message_type") != "error":
        return None
    text = str((message.get("error") or {}).get("message", ""))
    # restic also reports a fault of the repository for the file at which it has met it.
    is_about_file = message.get("item") and (message["item"] in text or message.get("during") == "restore")
    return FileError(message["item"], text) if is_about_file else None


def _stop(process: subprocess.Popen[bytes]) -> None:
    """End restic with SIGINT, so that it removes its lock, and close its pipes."""
    process.send_signal(signal.SIGINT)
    with suppress(subprocess.TimeoutExpired):
        process.communicate(timeout=STOP_S)
    process.kill()
    process.wait()
    for pipe in filter(None, (process.stdout, process.stderr)):
        pipe.close()


def _abridged(text: str) -> str:
    half = _SHOWN_LENGTH_MAX // 2
    return printable(text if len(text) <= _SHOWN_LENGTH_MAX else f"{text[:half]}...{text[-half:]}")


def _failure(exit_code: int, complaints: str) -> CommandError:
    """Print restic's own words, and return the error."""
    sys.stderr.writelines(f"restic: {printable(line)}\n" for line in complaints.splitlines())
    known = (sentence for words, sentence in _REASONS if words.lower() in complaints.lower())
    return CommandError(
        next(
            known, f"restic has ended with exit code {exit_code}; its error message is in the output of `docker backup`"
        )
    )
