"""`docker snapshot`: snapshots of volumes and folders (docs/guides/snapshots.md)."""

import json
import os
import sys
import tempfile
from argparse import Namespace
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from http.client import HTTPException
from typing import IO
from urllib.parse import quote

from engine.cli.plugins.client import Client, CommandError, Query
from engine.cli.plugins.launch import SUMMARIES
from engine.cli.plugins.output import ago, follow_progress, print_table, print_warnings
from engine.cli.plugins.plugin import Argument, Command, container_names, volume_names
from engine.lib.gocompat.units import human_size
from engine.lib.printable import printable

_ERROR_BYTES_MAX = 1 << 14
CHUNK_BYTES = 1 << 20


def _create(client: Client, arguments: Namespace) -> None:
    query = {"of": list(map(_absolute, arguments.of)), "project": arguments.project, "name": arguments.name}
    print(*map(printable, _take(client, query)), sep="\n")


def _take(client: Client, query: Query) -> list[str]:
    result = follow_progress(client.messages("POST", "/snapshots/create", query))
    print_warnings(result["Warnings"])
    return list(result["Snapshots"])


def _list(client: Client, arguments: Namespace) -> None:
    snapshots = client.json("GET", "/snapshots", {"volume": list(map(_absolute, arguments.volumes))})
    rows = [(f"{row['Volume']}@{row['Name']}", ago(row["CreatedAt"]), human_size(row["Size"])) for row in snapshots]
    if arguments.quiet:
        sys.stdout.writelines(f"{reference}\n" for reference, *_ in rows)
    else:
        print_table(("SNAPSHOT", "CREATED", "SIZE"), rows)


def _restore(client: Client, arguments: Namespace) -> None:
    query = {"snapshot": list(map(_absolute, arguments.snapshots)), "discard-present": arguments.discard_present}
    for row in follow_progress(client.messages("POST", "/snapshots/restore", query)):
        former = f" The former data is in {row['FormerData']}." if row["FormerData"] else ""
        print(printable(f"Restored {row['Snapshot']}.{former}"))
        print_warnings(row["Warnings"])


def _diff(client: Client, arguments: Namespace) -> None:
    for change in client.messages("GET", *_route(arguments.snapshot, "/diff")):
        print(change["Kind"], printable(change["Path"]))


def _remove(client: Client, arguments: Namespace) -> None:
    errors = []
    for reference in arguments.snapshots:
        try:
            print(*map(printable, client.json("DELETE", *_route(reference))["Snapshots"]), sep="\n")
        except CommandError as error:
            errors.append(str(error))
    if errors:
        raise CommandError("\n".join(errors))


def _export(client: Client, arguments: Namespace) -> None:
    if not arguments.output and sys.stdout.isatty():
        raise CommandError("Cannot write an archive to a terminal. Use -o, or redirect the output.")
    with (
        _replacing(arguments.output) if arguments.output else nullcontext(sys.stdout.buffer) as output,
        _exported(client, arguments.project, arguments.snapshot) as route,
        client.request("GET", *route) as response,
    ):
        tail = b""
        try:
            while chunk := response.read1(CHUNK_BYTES):
                output.write(chunk)
                tail = tail[-_ERROR_BYTES_MAX:] + chunk
        except (HTTPException, ConnectionResetError) as error:
            with suppress(ValueError, LookupError, TypeError):
                reason = json.loads(tail.rstrip().rpartition(b"\n")[2])["error"]
                raise CommandError(f"The archive is incomplete: {printable(str(reason))}") from error
            raise


@contextmanager
def _exported(client: Client, project: str, reference: str | None) -> Iterator[tuple[str, Query]]:
    """Yield the path and the query of an export. Without a reference, the project has a snapshot during the block."""
    if not project:
        yield _route(reference, "/export")
        return
    temporary = [] if reference else _take(client, {"project": project, "temporary": True})
    try:
        yield "/snapshots/export", {"project": project, "name": (reference or temporary[0]).rpartition("@")[2]}
    finally:
        for snapshot in temporary:
            client.json("DELETE", *_route(snapshot))


def _import(client: Client, arguments: Namespace) -> None:
    if arguments.snapshot if arguments.project else arguments.folder or arguments.volume:
        raise CommandError("Specify either a snapshot, or --project with its folders and volumes.")
    if not arguments.input and sys.stdin.isatty():
        raise CommandError("Cannot read an archive from a terminal. Use -i, or redirect the input.")
    with open(arguments.input, "rb") if arguments.input else nullcontext(sys.stdin.buffer) as archive:
        chunks = iter(partial(archive.read, CHUNK_BYTES), b"")
        if not arguments.project:
            print(printable(client.json("POST", *_route(arguments.snapshot, "/import"), body=chunks)["Snapshot"]))
            return
        folders = list(map(_place, arguments.folder))
        query = {"project": arguments.project, "folder": folders, "volume": arguments.volume}
        result = client.json("POST", "/snapshots/import", query, body=chunks)
    for name in result["Restored"]:
        print(f"Restored {printable(name)}.")
    for service, image in result["Images"].items():
        print(printable(f"The service {service} ran {image}."))
    print_warnings(result["Warnings"])


def _place(option: str) -> str:
    """Complete `--folder PATH`, `OLD=NEW` or `OLD=`."""
    old, new = option.rsplit("=", 1) if "=" in option else (option, option)
    return f"{os.path.abspath(old)}={new and os.path.abspath(new)}"


@contextmanager
def _replacing(path: str) -> Iterator[IO[bytes]]:
    """Open a private file that takes the place of `path` when it is complete. Devices are written directly."""
    if os.path.exists(path) and not os.path.isfile(path):
        with open(path, "wb") as file:
            yield file
        return
    path = os.path.realpath(path)
    fd, unfinished = tempfile.mkstemp(prefix=".snapshot-", dir=os.path.dirname(path))
    try:
        with open(fd, "wb") as file:
            yield file
        os.replace(unfinished, path)
    except BaseException:
        os.unlink(unfinished)
        raise


def _absolute(name: str) -> str:
    """Complete the path of a folder, with or without `@NAME`. No volume or container has a slash in its name."""
    return os.path.abspath(name) if "/" in name else name


def _route(reference: str | None, verb: str = "") -> tuple[str, dict[str, str]]:
    """Return the path and the query of a request about one snapshot."""
    if not reference:
        raise CommandError("Specify a snapshot, or --project.")
    folder, at, name = _absolute(reference).rpartition("@")
    if "/" in reference and not at:
        raise CommandError(f"Specify the snapshot as {reference}@NAME.")
    reference, query = (f"@{name}", {"folder": folder}) if "/" in folder else (reference, {})
    return f"/snapshots/{quote(reference, safe='@')}{verb}", query


def _references(client: Client) -> list[str]:
    return [f"{row['Volume']}@{row['Name']}" for row in client.json("GET", "/snapshots")]


def _volumes_and_containers(client: Client) -> list[str]:
    return [*volume_names(client), *container_names(client)]


_SNAPSHOTS = Argument("snapshots", "VOLUME@NAME, FOLDER@NAME, or @NAME for all", "SNAPSHOT", "+", _references)
_SNAPSHOT = Argument("snapshot", "VOLUME@NAME or FOLDER@NAME", "SNAPSHOT", complete=_references)
_PROJECT = Argument("--project", "all data of a Compose project", "PROJECT")
PLUGIN = Command(
    "snapshot",
    SUMMARIES["snapshot"],
    subcommands=(
        Command(
            "create",
            "Take snapshots of volumes and folders, all at one moment",
            _create,
            (
                Argument(
                    "of",
                    "a volume, the path of a folder, or a container for its volumes and marked folders",
                    "OBJECT",
                    "*",
                    _volumes_and_containers,
                ),
                Argument("--name", "the name of the snapshots (default: the time in UTC)", "NAME"),
                _PROJECT,
            ),
        ),
        Command(
            "ls",
            "List snapshots",
            _list,
            (
                Argument(
                    "volumes", "only for these volumes, folders or containers", "OBJECT", "*", _volumes_and_containers
                ),
                Argument("-q --quiet", "print only the names"),
            ),
        ),
        Command(
            "restore",
            "Restore volumes or folders, and save their current data as snapshots",
            _restore,
            (_SNAPSHOTS, Argument("--discard-present", "do not save the current data, which is then lost")),
        ),
        Command("diff", "List the files that have changed since a snapshot", _diff, (_SNAPSHOT,)),
        Command("rm", "Remove snapshots", _remove, (_SNAPSHOTS,)),
        Command(
            "export",
            "Write a snapshot as a tar archive",
            _export,
            (
                Argument(
                    "snapshot",
                    "VOLUME@NAME or FOLDER@NAME; with --project, @NAME or none for the present",
                    "SNAPSHOT",
                    "?",
                    _references,
                ),
                _PROJECT,
                Argument("-o --output", "write to a file instead of standard output", "FILE"),
            ),
        ),
        Command(
            "import",
            "Make a snapshot, or a project's volumes and folders, from a tar archive",
            _import,
            (
                Argument("snapshot", "VOLUME or VOLUME@NAME; the volume need not exist", "SNAPSHOT", "?", volume_names),
                _PROJECT,
                Argument("--folder", "with --project, where a folder of the archive goes; repeatable", "OLD=NEW", "*"),
                Argument("--volume", "with --project, create this volume outside its prefix; repeatable", "NAME", "*"),
                Argument("-i --input", "read a file instead of standard input", "FILE"),
            ),
        ),
    ),
    examples="snapshot create --name monday db\nsnapshot restore @monday\nvolume create -o from=db-data@monday clone",
)
