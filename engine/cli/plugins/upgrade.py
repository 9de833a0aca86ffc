"""`docker upgrade`: pulls and deploys a Compose project, and waits for the verdict (docs/guides/updates.md).

The engine judges the update and rolls it back, as for any other client.
"""

from __future__ import annotations

import fcntl
import json
import os
import signal
import subprocess
import sys
import time
from argparse import Namespace
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, NoReturn
from urllib.parse import quote

from engine.cli.plugins.client import Client, CommandError, ConnectionLostError, Query
from engine.cli.plugins.output import print_warnings
from engine.cli.plugins.plugin import Argument, Command, run_plugin
from engine.lib.printable import printable

UP_ATTEMPTS = 3
ENGINE_RETURN_S = 300
"""How long an engine that has gone during the update may take to come back."""
_SIGNALLED = 128
"""The docker CLI exits with more than this if a signal has ended its plugin."""
_COMPOSE = "com.docker.compose."
_PROJECT_OPTIONS = (
    Argument("-f --file", "a Compose file", "FILE", "*"),
    Argument("-p --project-name", "the project's name", "NAME", "*"),
    Argument("--project-directory", "the project's folder", "FILE", "*"),
    Argument("--env-file", "a file with variables", "FILE", "*"),
    Argument("--profile", "a profile to enable", "NAME", "*"),
)


class _Compose:
    """Runs Compose with the user's options."""

    def __init__(self, client: Client, arguments: Namespace) -> None:
        self._program = (*client.docker, "compose")
        self._options: list[str] = []
        for option in (each.names.split()[-1] for each in _PROJECT_OPTIONS):
            for value in getattr(arguments, option.removeprefix("--").replace("-", "_")):
                self._options += (option, value)

    def run(self, *words: str) -> int:
        """Run a command with the user's terminal, and return its exit code."""
        return subprocess.run([*self._program, *self._options, *words], check=False).returncode

    def model(self) -> Any:
        """Return the project as Compose understands it."""
        return json.loads(self._output([*self._options, "config", "--format", "json"]))

    def inactive_services(self, model: Mapping[str, Any]) -> list[str]:
        """Return the services of inactive profiles. An error in one of them must not fail the update."""
        if not (active := model.get("services")):
            return []  # `up` will say that no service is selected.
        words = [*self._options, "--profile", "*", "config", "--no-consistency", "--services"]
        done = subprocess.run([*self._program, *words], input="", capture_output=True, text=True, check=False)
        return [name for name in done.stdout.split() if name not in active]

    def hashes(self, name: str) -> dict[str, str]:
        """Return the hash of each service. It takes two steps, because `--hash` alone does not read an `env_file`."""
        resolved = self._output([*self._options, "config"])
        # That output lacks the services of inactive profiles, which an optional dependency may still name.
        words = ["-p", name, "-f", "-", "--profile", "*", "config", "--no-consistency", "--hash", "*"]
        lines = self._output(words, resolved).splitlines()
        return {service: digest for service, _, digest in (line.partition(" ") for line in lines)}

    def _output(self, words: Sequence[str], text: str = "") -> str:
        done = subprocess.run([*self._program, *words], input=text, stdout=subprocess.PIPE, text=True, check=False)
        if done.returncode:
            raise CommandError(f"Nothing was changed. {_failure('config', done.returncode)}")
        return done.stdout


def _run(client: Client, arguments: Namespace) -> None:
    signal.signal(signal.SIGTERM, _terminate)
    compose = _Compose(client, arguments)
    name = ""
    try:
        model = compose.model()
        name = model["name"]
        _lock(_folder(arguments))
        reason_to_leave = _upgrade(client, compose, model, arguments)
    except CommandError as error:
        _record_failure(client, name, arguments, str(error).partition("\n")[0])
        raise
    if reason_to_leave:
        _say(f"Nothing was done, because {reason_to_leave}.")
    else:
        _ask_patiently(client, "POST", _path(name, "report"))


def _upgrade(client: Client, compose: _Compose, model: Mapping[str, Any], arguments: Namespace) -> str:
    """Update the project, or return why it is left alone. Raises CommandError unless the result is good."""
    name = model["name"]
    inactive = compose.inactive_services(model)
    if reason := _check(client, name, {}, inactive)["Leave"]:
        return str(reason)
    _say(f"Pulling the images of {name}.")
    quiet = () if sys.stderr.isatty() else ("--quiet",)
    if code := compose.run("pull", "--ignore-buildable", *quiet, *_services_to_pull(model)):
        raise CommandError(f"{name} runs as before. {_failure('pull', code)}")
    # `up` builds these in any case, but too late for the check of their images.
    built = [key for key, service in model.get("services", {}).items() if service.get("pull_policy") == "build"]
    if built and (code := compose.run("build", *built)):
        raise CommandError(f"{name} runs as before. {_failure('build', code)}")
    advice = _check(client, name, _services(model, compose.hashes(name)), inactive, retry=arguments.retry)
    if advice["Leave"]:
        return str(advice["Leave"])
    _say(f"Updating {', '.join(advice['Changed'])}." if advice["Changed"] else "No new version was found.")

    running = _running_services(client, name)
    if others := sorted(set(running.values()).difference(model.get("services", ()))):
        _say(f"Not in the Compose file or its active profiles, and so not updated: {', '.join(others)}.")

    options = ("--remove-orphans",) if arguments.remove_orphans else ()
    code = _up(client, compose, name, advice["EngineStartedAt"], options)
    is_unstarted = code and _ask_patiently(client, "GET", _path(name, "progress"))["Deployment"] == advice["Deployment"]
    if is_unstarted and running.keys() - _running_services(client, name).keys():
        raise CommandError(f"{_bring_back(client, name, advice['Deployment'])} {_failure('up', code)}")
    result = _wait_for_verdict(client, name, advice["Deployment"])
    if result["Stage"] != "good":
        raise CommandError(result["Message"])
    if code:
        raise CommandError(f"{result['Message']} But {_failure('up', code)}")
    _say(result["Message"])
    return ""


def _services_to_pull(model: Mapping[str, Any]) -> list[str]:
    """Return all services but those that run an image which another one builds. `--ignore-buildable` misses them."""
    services = model.get("services", {})
    images = {
        name: service.get("image", f"{model['name']}-{name}").removesuffix(":latest")
        for name, service in services.items()
    }
    built = {images[name] for name, service in services.items() if "build" in service}
    return [name for name, service in services.items() if "build" in service or images[name] not in built]


def _services(model: Mapping[str, Any], hashes: Mapping[str, str]) -> dict[str, object]:
    """Return what the engine needs to know of the services that get containers."""
    providers = {name for name, service in model.get("services", {}).items() if "provider" in service}

    def gets_settings_at_up(service: Mapping[str, Any]) -> bool:
        """Compose's command `config` does not hash those."""
        return bool(service.get("use_api_socket") or providers.intersection(service.get("depends_on", ())))

    return {
        name: {
            "Hash": "" if gets_settings_at_up(service) else hashes.get(name, ""),
            "Image": service.get("image", ""),
            "MountedImages": [mount["source"] for mount in service.get("volumes", ()) if mount.get("type") == "image"],
            "DependsOn": list(service.get("depends_on", ())),
            "Labels": {key: value for key, value in service.get("labels", {}).items() if key.startswith("ishmael.")},
        }
        for name, service in model.get("services", {}).items()
        if name not in providers and service.get("scale", service.get("deploy", {}).get("replicas")) != 0
    }


def _check(
    client: Client, name: str, services: Mapping[str, object], inactive: Sequence[str], *, retry: bool = False
) -> Any:
    advice = client.post_json(_path(name, "check"), {"Services": services, "Inactive": inactive, "Retry": retry})
    if advice["Refusal"]:
        raise CommandError(f"{name} runs as before. It was not updated: {advice['Refusal']}.")
    return advice


def _up(client: Client, compose: _Compose, name: str, engine_started_at: str, options: Sequence[str]) -> int:
    """Run `up`, and repeat it if a signal or the end of the engine has interrupted it. Return its exit code."""
    for attempt in range(UP_ATTEMPTS):
        if attempt:
            _say("`docker compose up` was interrupted, and is repeated.")
        _wait_for_hooks(client, name)
        if not (code := compose.run("up", "--detach", *options)):
            break
        before = engine_started_at
        engine_started_at = _ask_patiently(client, "GET", _path(name, "progress"))["EngineStartedAt"]
        if 0 < code <= _SIGNALLED and engine_started_at == before:
            break
    return code


def _wait_for_hooks(client: Client, name: str) -> None:
    """Wait for the hooks of an earlier `up`. Compose would kill them, perhaps halfway through a migration."""
    if _running(client, name, "hook"):
        _say("Waiting for the end of a hook that is still running.")
        while _running(client, name, "hook"):
            time.sleep(1)


def _bring_back(client: Client, name: str, deployment: int) -> str:
    """Take back an `up` that has stopped containers and started none, and return a sentence about the result.

    The engine does not, because it cannot tell that from a person's `compose stop` or `compose create`.
    """
    _say(f"The update has started nothing. Bringing back deployment {deployment}.")
    try:
        result = client.post_with_credentials(_path(name, "rollback"), {"to": str(deployment)})
    except CommandError as error:
        return f"Containers of {name} are stopped, and could not be brought back. {error}."
    print_warnings(result["Warnings"])
    return f"{name} runs deployment {deployment} again, and no data went back."


def _running_services(client: Client, name: str) -> dict[str, str]:
    """Return the service of each running container, by its id."""
    return {row["Id"]: row["Labels"].get(f"{_COMPOSE}service", "") for row in _running(client, name, "oneoff=False")}


def _running(client: Client, name: str, label: str) -> Any:
    filters = json.dumps({"label": [f"{_COMPOSE}project={name}", _COMPOSE + label]})
    return _ask_patiently(client, "GET", "/containers/json", {"filters": filters})


def _lock(folder: str) -> None:
    """Wait for any other `docker upgrade` in this folder, and keep the next one out until this process ends."""
    with suppress(OSError):  # The project may be remote, or on a share that cannot lock a folder.
        descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            _say(f"Waiting for another `docker upgrade` in {folder}.")
            fcntl.flock(descriptor, fcntl.LOCK_EX)


def _folder(arguments: Namespace) -> str:
    folders: list[str] = [*arguments.project_directory[-1:], *map(os.path.dirname, arguments.file), os.curdir]
    return os.path.abspath(folders[0])


def _wait_for_verdict(client: Client, name: str, since: int) -> Any:
    seen = ""
    while True:
        progress = _ask_patiently(client, "GET", _path(name, "progress"), {"since": str(since), "seen": seen})
        if progress["Stage"] != "waiting":
            return progress
        seen = progress["Message"]
        _say(seen)


def _ask_patiently(client: Client, method: str, path: str, query: Query | None = None) -> Any:
    """Send a request, and repeat it each second while the engine is away."""
    for _ in range(ENGINE_RETURN_S):
        try:
            return client.json(method, path, query)
        except ConnectionLostError:
            time.sleep(1)
    return client.json(method, path, query)


def _record_failure(client: Client, name: str, arguments: Namespace, failure: str) -> None:
    try:
        for project in [name] if name else arguments.project_name[-1:] or _projects_in_folder(client, arguments):
            client.json("POST", _path(project, "report"), {"failure": failure})
    except CommandError as error:
        print(f"The failure was not recorded: {printable(str(error))}", file=sys.stderr)


def _projects_in_folder(client: Client, arguments: Namespace) -> list[str]:
    """Return the projects that were deployed from this folder, for when Compose cannot read its file."""
    filters = json.dumps({"label": [f"{_COMPOSE}project.working_dir={_folder(arguments)}"]})
    rows = client.json("GET", "/containers/json", {"all": True, "filters": filters})
    return sorted({project for row in rows if (project := row["Labels"].get(f"{_COMPOSE}project"))})


def _terminate(_signal: int, _frame: object) -> NoReturn:
    """Make the end by a unit's timeout a recorded failure."""
    raise CommandError("`docker upgrade` was terminated before it had a verdict.")


def _failure(command: str, code: int) -> str:
    """Compose has printed the reason itself. It is not recorded, because it may quote secrets."""
    return f"`docker compose {command}` has failed with exit code {code}."


def _path(name: str, verb: str) -> str:
    return f"/deployments/{quote(name, safe='')}/{verb}"


def _say(text: str) -> None:
    print(printable(text), flush=True)


PLUGIN = Command(
    "upgrade",
    "Pull and deploy a Compose project, and wait until the update is good",
    _run,
    (
        *_PROJECT_OPTIONS,
        Argument("--remove-orphans", "remove the containers of services that are no longer in the Compose file"),
        Argument("--retry", "deploy a version although it was rolled back before"),
    ),
    examples="upgrade\nupgrade -f /srv/wiki/compose.yaml --profile search\nupgrade --retry",
)


def main() -> int:
    return run_plugin(PLUGIN)
