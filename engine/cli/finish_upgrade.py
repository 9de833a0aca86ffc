"""`ishmaeld finish-upgrade`: asks the running engine to replace its supervisor, and reports the outcome.

The engine does the work, so it continues if this command is interrupted.
"""

import argparse
import sys
import time
from collections.abc import Mapping, Sequence
from typing import Any

import httpx

from engine.cli.doctor import unix_socket
from engine.config.daemon import ConfigError, DaemonConfig
from engine.lib.printable import printable

POLL_S = 0.5
ENGINE_AWAY_S = 60.0
"""How long the command waits for an engine that has ended to be started again."""
_TIMEOUT = httpx.Timeout(None, connect=10)
"""A request waits at the socket for as long as the containers need to stop."""

Document = Mapping[str, Any]


def run(arguments: argparse.Namespace, config: DaemonConfig) -> None:
    """Finish the upgrade, or wait for the end of an earlier request.

    Raises:
        ConfigError: The supervisor was not replaced, or a container does not run again.
    """
    path = unix_socket(config, arguments)
    with httpx.Client(transport=httpx.HTTPTransport(uds=path), base_url="http://localhost", timeout=_TIMEOUT) as client:
        try:
            _finish(client, dry_run=arguments.dry_run, force=arguments.force)
        except httpx.TransportError as error:
            raise ConfigError(f"the engine at unix://{path} does not answer: {error}") from error


def _finish(client: httpx.Client, *, dry_run: bool, force: bool) -> None:
    status = _document(client.get("/supervisor"))
    plan: Sequence[Document] = ()
    if status["Outdated"] and not status["Replacing"]:
        plan = _document(client.post("/supervisor/replace", params={"dry-run": True}))
        _print_plan(plan)
        if dry_run:
            return
        if not force:
            _confirm()
        accepted = [fate["Id"] for fate in plan if not fate["IsResumed"]]
        named = plan
        plan = _document(client.post("/supervisor/replace", params={"force": True} if force else {"accept": accepted}))
        _print_notes([fate for fate in plan if fate not in named])
        print("The engine is stopping the containers, and answers no request until they have stopped.")
        print("It continues if this command is interrupted.", flush=True)
    if _wait_for_end(client)["Outdated"]:
        raise ConfigError("The old supervisor stays, because a container has not stopped. See the engine's log.")
    print("The supervisor is up to date.", flush=True)
    if failed := [fate["Name"] for fate in plan if fate["IsResumed"] and _has_failed(client, fate["Id"])]:
        raise ConfigError(f"These containers do not run again: {', '.join(failed)}. See `docker why NAME`.")


def _print_plan(plan: Sequence[Document]) -> None:
    if resumed := [fate["Name"] for fate in plan if fate["IsResumed"]]:
        print(printable(f"To be stopped and started again: {', '.join(sorted(resumed))}"))
    _print_notes(plan)


def _print_notes(plan: Sequence[Document]) -> None:
    for fate in plan:
        if fate["Note"]:
            verb = "comes back" if fate["IsResumed"] else "does not come back"
            print(printable(f"{fate['Name']} {verb}: {fate['Note']}."))


def _confirm() -> None:
    print("Continue? [y/N] ", end="", flush=True)
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise ConfigError("Nothing was changed. With --force, the command does not ask.")


def _wait_for_end(client: httpx.Client) -> Document:
    """Return the supervisor's status after the replacement. While containers stop, a request waits at the socket."""
    away_since = None
    while True:
        try:
            status: Document = _document(client.get("/supervisor"))
        except httpx.TransportError as error:
            away_since = away_since or time.monotonic()
            if time.monotonic() - away_since > ENGINE_AWAY_S:
                raise ConfigError("The engine has ended. It finishes the upgrade at its next start.") from error
        else:
            if not status["Replacing"]:
                return status
            away_since = None
        time.sleep(POLL_S)


def _has_failed(client: httpx.Client, container_id: str) -> bool:
    """Return whether a container could not be started, or has exited with an error since."""
    while (response := client.get(f"/containers/{container_id}/json")).status_code != httpx.codes.NOT_FOUND:
        state = _document(response)["State"]
        if state["Status"] != "restarting" or state["Error"] or _document(response)["RestartCount"]:
            return state["Status"] not in ("running", "paused") and bool(state["Error"] or state["ExitCode"])
        time.sleep(POLL_S)  # Its start is in progress.
    return True


def _document(response: httpx.Response) -> Any:
    if response.status_code == httpx.codes.NOT_FOUND:
        raise ConfigError("an engine from before the upgrade, or another daemon, answers: restart the engine first")
    if response.is_error:
        is_json = response.headers.get("content-type", "").startswith("application/json")
        raise ConfigError(response.json()["message"] if is_json else response.text.strip())
    return response.json()
