"""`docker rollback`: puts a Compose project or a container back to an earlier deployment (docs/guides/rollback.md)."""

from __future__ import annotations

import sys
import time
from argparse import Namespace
from datetime import datetime
from urllib.parse import quote

from engine.cli_plugins.client import Client, CommandError
from engine.cli_plugins.output import ago, print_table
from engine.cli_plugins.plugin import Argument, Command, run_plugin
from engine.printable import printable
from engine.times import parse_time


def _run(client: Client, arguments: Namespace) -> None:
    is_rollback = arguments.to or arguments.with_data or arguments.dry_run
    if bool(is_rollback) + arguments.list + arguments.forget > 1:
        raise CommandError("--list and --forget cannot be combined with other options.")
    if not arguments.name:
        if not arguments.list:
            raise CommandError("Name a project or a container. `docker rollback --list` shows those that can go back.")
        print_table(("NAME",), ([name] for name in _names(client)))
        return
    path = f"/deployments/{quote(arguments.name, safe='')}"
    if arguments.list:
        _list(client, path)
    elif arguments.forget:
        count = client.json("DELETE", path)["Forgotten"]
        print(f"Forgot {count} deployment{'s' * (count != 1)} of {arguments.name}.")
    else:
        _roll_back(client, path, arguments)


def _list(client: Client, path: str) -> None:
    rows = []
    for deployment in client.json("GET", path):
        first, *others = deployment["Changes"] or [""]
        has_data = "" if deployment["Number"] is None else "yes" if deployment["Snapshots"] else "no"
        rows.append((str(deployment["Number"] or "current"), ago(deployment["DeployedAt"]), has_data, first))
        rows += [("", "", "", change) for change in others]
    print_table(("DEPLOYMENT", "DEPLOYED", "DATA", "CHANGES"), rows)


def _roll_back(client: Client, path: str, arguments: Namespace) -> None:
    query = {"to": _moment(arguments.to), "with-data": arguments.with_data, "dry-run": arguments.dry_run}
    result = client.post_with_credentials(f"{path}/rollback", query)
    if arguments.dry_run:
        print(f"A rollback of {arguments.name} to deployment {result['Deployment']} would:")
    else:
        print(f"Rolled {arguments.name} back to deployment {result['Deployment']}:")
    for action in result["Actions"]:
        verb = action["Verb"] if arguments.dry_run else action["Verb"].removesuffix("e") + "ed"
        print(f"  {verb} {printable(action['Object'])}")
    sys.stdout.flush()
    for warning in result.get("Warnings", ()):
        print(f"WARNING: {printable(warning)}", file=sys.stderr)


def _moment(text: str) -> str:
    """Convert a time to RFC 3339, because the engine may be in another time zone. `2` and `@412` are left alone."""
    text = text.strip()
    if not text or text.removeprefix("@").isdecimal():
        return text
    now_ns = time.time_ns()
    try:
        time_ns = now_ns if text == "now" else parse_time(text, now_ns)
        return datetime.fromtimestamp(time_ns / 1e9).astimezone().isoformat()
    except (ValueError, OverflowError) as error:
        raise CommandError(f"--to: {error}") from error


def _names(client: Client) -> list[str]:
    return list(client.json("GET", "/deployments"))


PLUGIN = Command(
    "rollback",
    "Put a Compose project or a container back to an earlier deployment",
    _run,
    (
        Argument("name", "a Compose project, or a container", "NAME", "?", _names),
        Argument(
            "--to",
            "a number from --list, or a time such as 18:00 or '3h ago'; by default the previous deployment",
            "MOMENT",
        ),
        Argument("--with-data", "also restore the volumes that have the label ishmael.snapshot=on-replace"),
        Argument("--dry-run", "only print what would change"),
        Argument("--list", "list the deployments and their changes; without NAME, the names that have any"),
        Argument("--forget", "erase the earlier deployments, with their secrets and snapshots"),
    ),
    examples="rollback shop\nrollback --list shop\nrollback --to 2 --with-data shop",
)


def main() -> int:
    return run_plugin(PLUGIN)
