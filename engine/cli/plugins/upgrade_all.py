"""`docker upgrade --all` and `--container`, in which the engine updates what runs (docs/reference/upgrades.md).

This client reads no project's file. It only finds the logins for the registries, and prints.
"""

import os
import subprocess
import time
from argparse import Namespace
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from functools import partial
from typing import Any
from urllib.parse import quote

import msgspec

from engine.cli.plugins.accounts import account_of
from engine.cli.plugins.client import Client, CommandError, ConnectionLostError
from engine.cli.plugins.credentials import header_of, logins_for
from engine.cli.plugins.output import print_outcome, print_table, say
from engine.cli.plugins.plugin import FAILED
from engine.cli.plugins.projects import duration_of
from engine.formats.project.messages import Notice, TimerReport
from engine.lib import shell

ENGINE_RETURN_S = 300
"""How long an engine that has gone during the upgrade may take to come back."""
BROKEN = 4
"""The exit code for a project that may not work."""
_LONE_PREFIX = "container:"


def upgrade_all(client: Client, arguments: Namespace) -> int:
    """Take all projects, report the night, and return the exit code. Raises CommandError."""
    _check_options(arguments, "all", "except")
    options = options_of(arguments) | {"IsRepeated": True}
    client = _local_client(client)
    candidates = client.json("GET", "/updates")
    excepted = {name.removeprefix(_LONE_PREFIX) for name in getattr(arguments, "except")}
    for name in sorted(excepted - {found["Project"].removeprefix(_LONE_PREFIX) for found in candidates}):
        say(f"--except names {name}, but there is no such project or container.")
    outcomes: list[Any] = []
    rows: list[Any] = []
    for candidate in candidates:
        project = candidate["Project"]
        if (name := project.removeprefix(_LONE_PREFIX)) in excepted:
            rows.append({"Name": name, "Reason": "it is excluded with `--except`", "Remedy": "", "IsWarning": False})
        elif not candidate["Logins"]:
            rows += candidate["Uncovered"]
        elif outcome := _take(client, project, options, _logins(client, candidate["Logins"]), rows):
            outcomes.append(outcome)
    if rows:
        say("")
        cells = ((row["Name"].removeprefix(_LONE_PREFIX), f"{row['Reason']}. {row['Remedy']}") for row in rows)
        print_table(("NOT UPDATED", "BECAUSE"), cells)
    notices = [_notice(row) for row in rows if not row.get("IsRefusal")]
    for candidate in client.json("GET", "/updates"):
        texts = (f"In {candidate['Project']}, {sentence}" for sentence in candidate["Pinned"])
        notices += (Notice(text, text, candidate["Project"]) for text in texts)
    if not arguments.dry_run:
        report = TimerReport([outcome["Summary"] for outcome in outcomes if outcome.get("Summary")], notices)
        client.post_json("/timers/upgrade/report", msgspec.to_builtins(report))
    return max((outcome["ExitCode"] for outcome in outcomes), default=0)


def upgrade_container(client: Client, arguments: Namespace) -> int:
    """Update a container, with its project if it has one, and return the exit code. Raises CommandError."""
    _check_options(arguments, "container", "retry", "no_rollback", "timeout")
    candidate = client.json("GET", f"/updates/{quote(arguments.container, safe='')}")
    registries = [registry for user in candidate["Logins"] for registry in user["Registries"]]
    rows: list[Any] = []
    options = options_of(arguments) | {"NamedService": candidate["Service"]}
    outcome = _run(client, candidate["Project"], options, logins_for(registries, client.global_options), rows)
    for row in rows:
        say(_notice(row).text)
    return outcome["ExitCode"] if outcome else FAILED


def options_of(arguments: Namespace) -> dict[str, object]:
    """Return the options that all kinds of upgrades have, as fields of their request."""
    return {
        "Retry": arguments.retry,
        "NoRollback": arguments.no_rollback,
        "DryRun": arguments.dry_run,
        "Timeout": duration_of("--timeout", arguments.timeout),
        "MinAge": duration_of("--min-age", arguments.min_age),
    }


def _check_options(arguments: Namespace, *own: str) -> None:
    allowed = (*own, "min_age", "dry_run", "run", "parser")
    if other := [name for name, value in vars(arguments).items() if value and name not in allowed]:
        option = "the name of a service" if other[0] == "service" else f"--{other[0].replace('_', '-')}"
        raise CommandError(
            f"--{own[0]} only updates the images of running containers, so it cannot be combined with {option}."
        )


def _local_client(client: Client) -> Client:
    """Put the engine's address into the environment, where it overrules each user's own choice of a context."""
    command = [*client.docker, "context", "inspect", "--format", "{{.Endpoints.docker.Host}}"]
    address = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False).stdout.strip()
    if not address.startswith("unix://"):
        raise CommandError(
            "--all uses the registry logins of the users on the engine's host. "
            "Run it on that host, connected through a unix socket."
        )
    os.environ["DOCKER_HOST"] = address
    os.environ.pop("DOCKER_CONTEXT", None)
    return client.without_options()


def _logins(client: Client, users: Sequence[Any]) -> dict[str, Any]:
    """Return the logins of the users who have created a project's containers, or else our own.

    A user's configuration can name programs, so it is read in a process of that user.
    """
    logins: dict[str, Any] = {}
    for user in users:
        if user["Uid"] not in (None, os.geteuid()):
            try:
                account = account_of(user["Uid"], "/")
                logins |= account.call(partial(logins_for, user["Registries"], ()))
            except CommandError as error:
                say(f"The registry logins of the user {user['Uid']} cannot be read, so they are not used. {error}")
    missing = {registry for user in users for registry in user["Registries"]} - logins.keys()
    return logins | logins_for(sorted(missing), client.global_options)


def _take(
    client: Client, project: str, options: Mapping[str, object], logins: Mapping[str, Any], rows: list[Any]
) -> Any:
    """Like `_run`, but an error ends only this project's turn. The engine raises its warning, and sends it at once."""
    try:
        return _run(client, project, options, logins, rows)
    except ConnectionLostError:
        raise
    except CommandError as error:
        say(f"{project}: {error}")
        with suppress(CommandError):  # The engine is busy with this project.
            if not options["DryRun"]:
                return client.json("POST", path_of(project, "report"), {"failure": str(error).partition("\n")[0]})
        return {"ExitCode": FAILED, "Summary": f"{project} was not updated: {error}"}


def _run(
    client: Client, project: str, options: Mapping[str, object], logins: Mapping[str, Any], rows: list[Any]
) -> Any:
    """Print and return the outcome of a project's update, or None. What is not covered is added to `rows`."""
    outcome, has_begun = None, False
    path = f"/updates/{quote(project, safe='')}/run"
    try:
        with closing(client.messages("POST", path, document=options, headers=header_of(logins))) as messages:
            for message in messages:
                has_begun = has_begun or "Number" in message
                outcome = message.get("Outcome", outcome)
                if "Status" in message:
                    say(message["Status"])
                elif "Uncovered" in message:
                    rows.append(message["Uncovered"])
    except ConnectionLostError:
        if not has_begun:
            raise
        outcome = await_outcome(client, project)
    if outcome:
        print_outcome(outcome)
    return outcome


def await_outcome(client: Client, project: str) -> Any:
    """Return the outcome of an upgrade during which the engine has gone."""
    say("The upgrade was interrupted. Waiting for the engine to come back and report the result.")
    for _ in range(ENGINE_RETURN_S):
        with suppress(ConnectionLostError):
            return client.json("GET", path_of(project, "outcome"))
        time.sleep(1)
    line = (
        t"The engine does not answer. It will deal with the interrupted upgrade when it starts again. "
        t"Run `docker why {project}` then to see the result."
    )
    return {"ExitCode": BROKEN, "Lines": [shell.message(line)], "Details": []}


def path_of(project: str, verb: str) -> str:
    return f"/upgrades/{quote(project, safe='')}/{verb}"


def _notice(row: Mapping[str, Any]) -> Notice:
    fact = f"{row['Name']} is not updated automatically, because {row['Reason']}."
    return Notice(fact, f"{fact} {row['Remedy']}".rstrip(), row["Name"], row["IsWarning"])
