"""`docker rollback`: puts a Compose project back to before an upgrade (docs/guides/updates.md)."""

import sys
from argparse import Namespace
from collections.abc import Mapping
from typing import Any
from urllib.parse import quote

from engine.cli.plugins.client import Client, CommandError
from engine.cli.plugins.launch import SUMMARIES
from engine.cli.plugins.output import ago, print_outcome, print_table, print_warnings, say
from engine.cli.plugins.plugin import Argument, Command
from engine.lib import shell

_ROLLED_BACK = 3
"""The exit code of an upgrade that was rolled back. For this command, that is a success."""


def _run(client: Client, arguments: Namespace) -> None:
    is_rollback = arguments.to or arguments.with_data or arguments.dry_run or arguments.accept_folders
    if bool(is_rollback) + arguments.list + arguments.forget > 1:
        raise CommandError("--list and --forget cannot be combined with other options.")
    if not arguments.project:
        if not arguments.list:
            raise CommandError("Specify a project. `docker rollback --list` shows them.")
        print_table(("PROJECT",), ([name] for name in _projects(client)))
        return
    path = f"/upgrades/{quote(arguments.project, safe='')}"
    if arguments.list:
        _list(client, path)
    elif arguments.forget:
        count = client.json("DELETE", path)["Forgotten"]
        say(f"Deleted the rollback data of {count} upgrade{'s' if count != 1 else ''} of {arguments.project}.")
    else:
        _roll_back(client, f"{path}/rollback", arguments)


def _list(client: Client, path: str) -> None:
    rows = []
    for upgrade in client.json("GET", path):
        first, *others = [_change(upgrade, service) for service in upgrade["Changes"]] or [""]
        number = f"{upgrade['Number']}{' (target)' if upgrade['Target'] else ''}"
        data = "saved" if upgrade["Snapshots"] else "none"
        rows.append((number, ago(upgrade["BeganAt"]), upgrade["Status"], data, first))
        rows += [("", "", "", "", change) for change in others]
    print_table(("UPGRADE", "BEGAN", "STATUS", "DATA", "CHANGES"), rows)


def _change(upgrade: Mapping[str, Any], service: str) -> str:
    """Return what an upgrade has changed in a service, such as `web: 1.2 to 1.3 (shop:1, 3f2a1b4c5d6e)`."""
    images = upgrade["Images"].get(service, {}).items()
    names = "".join(f" ({name}, {image_id.removeprefix('sha256:')[:12]})" for name, image_id in images)
    return f"{service}: {upgrade['Changes'][service]}{names}"


def _roll_back(client: Client, path: str, arguments: Namespace) -> None:
    if arguments.to and not (arguments.to.isdecimal() and int(arguments.to)):
        raise CommandError(
            shell.message(t"--to needs the number of an upgrade; see `docker rollback --list {arguments.project}`.")
        )
    query = {"to": arguments.to, "with-data": arguments.with_data, "force": arguments.force}
    query["accept-folders"] = arguments.accept_folders
    plan = client.json("POST", path, {**query, "dry-run": True})
    _print_plan(arguments.project, plan)
    if arguments.dry_run:
        return
    if not arguments.force and sys.stdin.isatty():
        print("Are you sure you want to continue? [y/N] ", end="", file=sys.stderr, flush=True)
        if sys.stdin.readline().strip().lower() not in ("y", "yes"):
            raise CommandError("The rollback was cancelled.")
    say("Rolling back, and checking the old version.")
    try:  # An upgrade may have begun or ended while the user was reading.
        query |= {"to": str(plan["Number"]), "revision": plan["Revision"]}
        outcome = client.post_json(path, None, query, plan["Registries"])["Outcome"]
    except KeyboardInterrupt:
        print(
            shell.message(
                t"If the rollback has begun, it continues. `docker why {arguments.project}` shows its result."
            ),
            file=sys.stderr,
        )
        raise
    print_outcome(outcome)
    raise SystemExit(0 if outcome["ExitCode"] == _ROLLED_BACK else outcome["ExitCode"])


def _print_plan(project: str, plan: Mapping[str, Any]) -> None:
    upgrade = f"upgrade {plan['Number']}, which began {ago(plan['BeganAt']).lower()}"
    if plan["IsAbort"]:
        data = " If the new version has started, the data is rolled back too." if plan["Restored"] else ""
        say(f"A rollback of {project} aborts {upgrade} and is still in progress.{data}")
        return
    say(f"A rollback of {project} to before {upgrade}, will:")
    for action in plan["Actions"]:
        say(f"  {action}")
    for snapshot in plan["Restored"]:
        kind = "folder" if snapshot["Volume"].startswith("/") else "volume"
        say(f"  restore {kind} {snapshot['Volume']} from the snapshot taken {ago(snapshot['TakenAt']).lower()}")
    if not plan["Restored"]:
        say("  leave the data as it is")
    print_warnings(plan["Warnings"])


def _projects(client: Client) -> list[str]:
    return list(client.json("GET", "/upgrades"))


PLUGIN = Command(
    "rollback",
    SUMMARIES["rollback"],
    _run,
    (
        Argument("project", "a Compose project", "PROJECT", "?", _projects),
        Argument("--with-data", "also restore the volumes and folders as they were before the upgrade"),
        Argument("--to", "roll back this upgrade and all later ones; --list shows the numbers", "NUMBER"),
        Argument(
            "-f --force",
            "do not ask for confirmation, "
            "and roll back even if another command has replaced containers since the upgrade",
        ),
        Argument(
            "--accept-folders",
            "roll back even if a data folder was removed or replaced since the upgrade; that folder is not restored",
        ),
        Argument("--dry-run", "only print what would change"),
        Argument("--list", "list the upgrades of a project; without PROJECT, list the projects"),
        Argument(
            "--forget",
            "delete everything that is kept for rollbacks of the project: old containers, their secrets, and snapshots",
        ),
    ),
    examples="rollback shop\nrollback --list shop\nrollback --to 2 --with-data shop",
)
