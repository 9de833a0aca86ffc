"""`docker rollback`: puts a Compose project or a container back to an earlier deployment (docs/guides/rollback.md)."""

from __future__ import annotations

import sys
import time
from argparse import Namespace
from collections.abc import Mapping
from datetime import datetime
from typing import Any, NoReturn
from urllib.parse import quote

from engine.cli.plugins.client import Client, CommandError
from engine.cli.plugins.output import ago, print_table, print_warnings
from engine.cli.plugins.plugin import Argument, Command, run_plugin
from engine.lib.printable import printable
from engine.lib.times import parse_time


def _run(client: Client, arguments: Namespace) -> None:
    is_rollback = arguments.to or arguments.with_data or arguments.dry_run or arguments.detach
    if bool(is_rollback or arguments.accept_folders) + arguments.list + arguments.forget > 1:
        raise CommandError("--list and --forget cannot be combined with other options.")
    if not arguments.name:
        if not arguments.list:
            raise CommandError("Specify a project or a container. `docker rollback --list` shows them.")
        print_table(("NAME",), ([name] for name in _names(client)))
        return
    path = f"/deployments/{quote(arguments.name, safe='')}"
    if arguments.check_update:
        _report_outdated_unit(client, path)
    elif arguments.list:
        _list(client, path)
    elif arguments.forget:
        answer = client.json("DELETE", path)
        count = answer["Forgotten"]
        print(f"Forgot {count} deployment{'s' if count != 1 else ''} of {arguments.name}.")
        for reference in answer["KeptSnapshots"]:
            print(f"The data that a rollback replaced is kept; `docker snapshot rm {reference}` erases it.")
    else:
        _roll_back(client, f"{path}/rollback", arguments)


def _report_outdated_unit(client: Client, path: str) -> NoReturn:
    """Stop the nightly unit of version 0.4.0, and raise a condition, because nobody may be reading its output."""
    failure = (
        "ishmael-update@.service is from version 0.4.0, and no longer updates anything. Replace its `ExecStart` lines "
        "with `ExecStart=docker upgrade`, and run `systemctl daemon-reload`."
    )
    try:
        client.json("POST", f"{path}/report", {"failure": failure})
    except CommandError as error:
        raise CommandError(f"{failure}\nThe failure was not recorded: {error}") from error
    raise CommandError(failure)


def _list(client: Client, path: str) -> None:
    rows = []
    for each in client.json("GET", path):
        place = "" if each["Place"] == each["Number"] else f"in place of deployment {each['Place']}"
        first, *others = list(filter(None, (place, *each["Changes"], each["Failure"]))) or [""]
        number = str(each["Number"])
        if each["Target"]:
            number += " (target)"
        elif each["Current"]:
            number += " (current)"
        data = ago(each["Snapshots"][0]["TakenAt"]) if each["Snapshots"] else "" if each["Current"] else "none"
        rows.append((number, ago(each["DeployedAt"]), each["Verdict"], data, first))
        rows += [("", "", "", "", change) for change in others]
    print_table(("DEPLOYMENT", "DEPLOYED", "VERDICT", "DATA", "CHANGES"), rows)


def _roll_back(client: Client, path: str, arguments: Namespace) -> None:
    query = {"to": _moment(arguments.to), "with-data": arguments.with_data, "detach": arguments.detach}
    query["accept-folders"] = arguments.accept_folders
    if arguments.dry_run or (arguments.with_data and not arguments.force and sys.stdin.isatty()):
        plan = client.json("POST", path, {**query, "dry-run": True})
        print(f"A rollback of {arguments.name} to deployment {plan['Deployment']} would:")
        _print_steps(plan, is_done=False)
        print_warnings(plan["Warnings"])
        if arguments.dry_run:
            return
        print("Are you sure you want to continue? [y/N] ", end="", file=sys.stderr, flush=True)
        if sys.stdin.readline().strip().lower() not in ("y", "yes"):
            raise CommandError("The rollback was cancelled.")
        # An update or a new verdict may have come while the user was reading.
        query |= {"to": str(plan["Deployment"]), "revision": plan["Revision"]}
    try:
        result = client.post_with_credentials(path, query)
    except KeyboardInterrupt:
        print(f"If the rollback has begun, it continues. `docker why {arguments.name}` shows it.", file=sys.stderr)
        raise
    print(f"Rolled {arguments.name} back to deployment {result['Deployment']}:")
    _print_steps(result, is_done=True)
    if result["SavedAs"]:
        print(f"The replaced data is in the snapshot @{result['SavedAs']} for seven days.")
        print(f"To reverse this rollback: docker rollback --to {result['Ended']} --with-data {arguments.name}")
    print_warnings(result["Warnings"])


def _print_steps(result: Mapping[str, Any], *, is_done: bool) -> None:
    steps = [
        ("skip", f"deployment {each['Number']} ({': '.join(filter(None, (each['Verdict'], each['Failure'])))})")
        for each in result["Skipped"]
    ]
    steps += [(action["Verb"], action["Object"]) for action in result["Actions"]]
    for snapshot in result["Restored"]:
        kind = "folder" if snapshot["Volume"].startswith("/") else "volume"
        steps.append(("restore", f"{kind} {snapshot['Volume']} to its state of {ago(snapshot['TakenAt']).lower()}"))
    for verb, text in steps:
        past = "skipped" if verb == "skip" else verb.removesuffix("e") + "ed"
        print(f"  {past if is_done else verb} {printable(text)}")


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
    "Roll a Compose project or a container back to an earlier deployment",
    _run,
    (
        Argument("name", "a Compose project, or a container", "NAME", "?", _names),
        Argument(
            "--to",
            "a number from --list, or a time such as 18:00 or '3h ago'; by default the last good deployment",
            "MOMENT",
        ),
        Argument("--with-data", "also restore the volumes and folders marked with the label ishmael.snapshot"),
        Argument("-f --force", "do not ask before restoring data"),
        Argument("-d --detach", "do not wait until the containers are healthy, and keep them if they are not"),
        Argument("--accept-folders", "go on although a marked folder of the target is gone or was exchanged"),
        Argument("--dry-run", "only print what would change"),
        Argument("--list", "list the deployments with their verdicts and changes; without NAME, list the names"),
        Argument("--forget", "erase the earlier deployments, with their secrets and snapshots"),
        Argument("--check-update", "replaced by `docker upgrade`; fails, and raises the condition `upgrade`"),
    ),
    examples="rollback shop\nrollback --list shop\nrollback --to 2 --with-data shop",
)


def main() -> int:
    return run_plugin(PLUGIN)
