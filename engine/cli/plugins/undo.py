"""`docker undo`: lists, restores and forgets removed containers, volumes, networks and images."""

import json
from argparse import Namespace
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any

from engine.cli.plugins.client import Client, CommandError
from engine.cli.plugins.launch import SUMMARIES
from engine.cli.plugins.output import ago, print_table, print_warnings
from engine.cli.plugins.plugin import Argument, Command
from engine.lib.gocompat.units import human_size
from engine.lib.printable import printable

TYPES = ("container", "network", "volume", "image")
PROGRAMS = {"docker": "", "docker-compose": "docker compose"}
"""How a client's program is named. The CLI itself is not mentioned."""
ID_LENGTH = 12

Document = Mapping[str, Any]


def _undo(client: Client, arguments: Namespace) -> None:
    new_name = getattr(arguments, "as")
    changes = {"as": new_name, "replace": arguments.replace}
    if arguments.list and any((arguments.name, arguments.type, *changes.values(), arguments.forget, arguments.dry_run)):
        raise CommandError("--list can be combined only with --json")
    if arguments.all and not arguments.forget:
        raise CommandError("--all needs --forget")
    if any(changes.values()) and arguments.forget:
        raise CommandError("--as and --replace cannot be combined with --forget")
    query = {"name": arguments.name, "type": arguments.type, "dry-run": arguments.dry_run}
    if arguments.list:
        answer = client.json("GET", "/undo")
    elif arguments.forget:
        answer = client.json("POST", "/undo/forget", {**query, "all": arguments.all})
    else:
        answer = client.post_with_credentials("/undo/restore", {**query, **changes})
    if arguments.json:
        print(json.dumps(answer))
    elif arguments.list:
        _print_list(answer)
    elif arguments.forget:
        print(f"{'Would erase' if arguments.dry_run else 'Erased'} {_summary(answer['Objects'], '')}.")
        _print_names(() if arguments.all else answer["Objects"])
        print_warnings(answer["Warnings"])
    else:
        _print_restored(answer, dry_run=arguments.dry_run)
    if isinstance(answer, Mapping) and answer.get("Errors"):
        raise CommandError("\n".join(f"Error: {error}" for error in answer["Errors"]))


def _print_list(removals: Sequence[Document]) -> None:
    rows = []
    for removal in removals:
        until = datetime.fromisoformat(removal["KeptUntil"]).astimezone().strftime("%Y-%m-%d %H:%M")
        origin = [removal["ID"][:ID_LENGTH], ago(removal["RemovedAt"]), _remover(removal)]
        for item in removal["Objects"]:
            size = "" if item["NotKept"] else human_size(item["Size"]) if item["Size"] >= 0 else "N/A"
            if not item["Restorable"]:
                kept = f"not kept: {item['NotKept']}"
            else:
                kept = until + (" (needs a pull)" if item["NotKept"] else "")
            rows.append([*origin, item["Type"], _name(item), size, kept])
            origin = [""] * len(origin)
    print_table(("REMOVAL ID", "REMOVED", "BY", "TYPE", "NAME", "SIZE", "KEPT UNTIL"), rows)


def _print_restored(answer: Document, *, dry_run: bool) -> None:
    how = f" in the {_console(answer)}" if answer.get("IsConsole") else _program(answer, " with `{}`")
    origin = f"{answer['User']} removed{how} {ago(answer['RemovedAt']).lower()}"
    summary = _summary(answer["Objects"], "" if answer["Errors"] else "to be started" if dry_run else "started again")
    print(printable(f"{'Would restore' if dry_run else 'Restored'} what {origin}: {summary}."))
    _print_names(answer["Objects"])
    if replaced := answer["Replaced"]:
        verb = "Would remove and keep" if dry_run else "Removed and kept"
        print(f"{verb} what was in the way: {_summary(replaced, '')}.")
        _print_names(replaced)
        if not dry_run:
            print("Another `docker undo --replace` swaps them again.")
    print_warnings(answer["Warnings"])


def _print_names(objects: Sequence[Document]) -> None:
    for item in sorted(objects, key=lambda item: (item["Type"], item["Name"])):
        print(printable(f"  {item['Type']} {_name(item)}"))


def _summary(objects: Sequence[Document], started: str) -> str:
    """Return `3 containers (started again), 1 network, 2 volumes (1.4GB)`."""
    parts = []
    for kind in dict.fromkeys((*TYPES, *(item["Type"] for item in objects))):
        items = [item for item in objects if item["Type"] == kind]
        count = len({item["ID"] for item in items}) if kind == "image" else len(items)
        running = sum(item["WasRunning"] for item in items)
        sizes = [item["Size"] for item in items]
        if started and running:
            detail = f" ({started})" if running == count else f" ({running} {started})"
        else:
            detail = f" ({human_size(sum(sizes))})" if kind == "volume" and sum(sizes) > 0 <= min(sizes) else ""
        if items:
            parts.append(f"{count} {kind}{'s' if count != 1 else ''}{detail}")
    return ", ".join(parts) or "nothing"


def _remover(removal: Document) -> str:
    how = f" ({_console(removal)})" if removal.get("IsConsole") else _program(removal, " ({})")
    return f"{removal['User']}{how}"


def _console(removal: Document) -> str:
    return f"console from {removal['ForwardedFor']}"


def _program(removal: Document, template: str) -> str:
    program = PROGRAMS.get(removal["Program"], removal["Program"])
    return template.format(program) if program else ""


def _name(item: Document) -> str:
    """Return the name, shortened if it is that of an anonymous volume."""
    name: str = item["Name"]
    return name[:ID_LENGTH] if len(name) == 64 and set(name) <= set("0123456789abcdef") else name


def _names(client: Client) -> list[str]:
    return list(dict.fromkeys(item["Name"] for removal in client.json("GET", "/undo") for item in removal["Objects"]))


PLUGIN = Command(
    "undo",
    SUMMARIES["undo"],
    _undo,
    (
        Argument(
            "name",
            "an object's name or id, a Compose project, or a removal's id; by default your last removal",
            "NAME",
            "?",
            _names,
        ),
        Argument("--list", "list what was removed, by whom, and until when it is kept"),
        Argument("--dry-run", "check and print what would happen, and change nothing"),
        Argument("--as", "restore one object under another name", "NEW_NAME"),
        Argument("--replace", "replace the objects that now have these names; they are kept for another undo"),
        Argument(
            "--type",
            "container, network, volume, image or project, if the name is ambiguous",
            "TYPE",
            complete=lambda _: (*TYPES, "project"),
        ),
        Argument("--forget", "erase the files and secrets now, instead of restoring them"),
        Argument("--all", "with --forget: erase everything that is kept, for all users"),
        Argument("--json", "print JSON"),
    ),
    examples="undo\nundo --list\nundo --replace\nundo db-data --as db-data-old\nundo --forget --all",
)
