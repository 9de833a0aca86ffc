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
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import cache, partial
from typing import Any, NoReturn
from urllib.parse import quote

from engine.cli.plugins import compose_model
from engine.cli.plugins.client import Client, CommandError, ConnectionLostError, Query
from engine.cli.plugins.output import print_warnings
from engine.cli.plugins.plugin import Argument, Command, run_plugin
from engine.lib.clock import SECOND_NS
from engine.lib.gocompat.duration import parse_duration_with_days
from engine.lib.printable import printable

UP_ATTEMPTS = 3
ENGINE_RETURN_S = 300
"""How long an engine that has gone during the update may take to come back."""
MIN_AGE_NS_MAX = 3650 * 86_400 * SECOND_NS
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
        words = [*self._options, "--profile", "*", "config", "--no-consistency", "--services"]
        done = subprocess.run([*self._program, *words], input="", capture_output=True, text=True, check=False)
        return [name for name in done.stdout.split() if name not in model["services"]]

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


class _Run:
    """One run for a project. Methods raise CommandError.

    Attributes:
        findings: What the engine's last check has found, for the report at the end.
    """

    def __init__(self, client: Client, compose: _Compose, model: Mapping[str, Any], arguments: Namespace) -> None:
        self._client = client
        self._compose = compose
        self._model = model
        self._arguments = arguments
        self.name: str = model["name"]
        self.findings: object = _no_findings(arguments)

    def upgrade(self) -> None:
        """Update what can be updated, or say why the project is left alone. Only a good result returns."""
        request = self._request()
        advice = self._check(request | {"Preview": True})
        if advice["Selected"] and (request["DryRun"] or request["MinAge"]):
            _say(f"Asking the registries about the images of {self.name}.")
            advice = self._check(request | {"Preview": True, "Ask": True}, advice["Registries"])
            request["Answers"] = advice["Answers"]
        notes = advice["Notes"] if "Answers" in request else []
        if advice["Selected"] and not request["DryRun"]:
            failed_pulls = self._pull_pinned(advice["Pins"]) if request["MinAge"] else self._pull(advice["Selected"])
            self._build(advice["Selected"])
            advice = self._check(request | {"FailedPulls": failed_pulls})
        if advice["Leave"]:
            _say(f"Nothing was done, because {advice['Leave']}.")
            return
        for note in dict.fromkeys((*notes, *advice["Notes"])):
            _say(note)
        try:
            (self._describe if request["DryRun"] else self._deploy)(advice)
        except CommandError as error:
            raise CommandError(f"{error}\n{advice['Failure']}") from error
        if advice["Failure"]:
            raise CommandError(advice["Failure"])

    def _request(self) -> dict[str, object]:
        model = self._model
        if not (services := model.get("services")):
            raise CommandError("Nothing was changed. The Compose file has no service in its active profiles.")
        if unknown := [name for name in self._arguments.service if name not in services]:
            raise CommandError(f"Nothing was changed. Not in the Compose file or its active profiles: {unknown[0]}.")
        return {
            "Services": compose_model.services(model, self._compose.hashes(self.name)),
            "Networks": compose_model.network_hashes(model),
            "Inactive": self._compose.inactive_services(model),
            "Only": self._arguments.service,
            "Retry": self._arguments.retry,
            "DryRun": self._arguments.dry_run,
            "MinAge": _min_age_ns(self._arguments.min_age),
        }

    def _check(self, request: Mapping[str, object], registries: Sequence[str] = ()) -> Any:
        advice = self._client.post_json(_path(self.name, "check"), request, registries=registries)
        self.findings = advice["Findings"]
        return advice

    def _pull(self, selected: Collection[str]) -> list[str]:
        """Pull the images of these services, and return the services for which that has failed."""
        services = [name for name in compose_model.services_to_pull(self._model) if name in selected]
        if not services:
            return []
        _say(f"Pulling the images of {self.name}.")
        pull = partial(self._compose.run, "pull", "--ignore-buildable", *(() if sys.stderr.isatty() else ("--quiet",)))
        if not pull(*services):
            return []
        # Compose gives up at the first failure, and its exit code does not say which one that was.
        return [name for name in services if len(services) == 1 or pull(name)]

    def _pull_pinned(self, pins: Mapping[str, Mapping[str, str]]) -> list[str]:
        """Like `_pull`, by the digests that the engine has judged. That moves no tag."""

        @cache
        def can_pull(image: str, platform: str) -> bool:
            return not _docker(self._client, "pull", "--quiet", *(("--platform", platform) if platform else ()), image)

        platforms = {name: service.get("platform", "") for name, service in self._model["services"].items()}
        return [name for name in pins if not all(can_pull(image, platforms[name]) for image in pins[name].values())]

    def _build(self, selected: Collection[str]) -> None:
        """Build what `up` builds in any case, but too late for the check of the images."""
        built = [name for name in selected if self._model["services"][name].get("pull_policy") == "build"]
        if built and (code := self._compose.run("build", *built)):
            raise CommandError(f"{self.name} runs as before. {_failure('build', code)}")

    def _describe(self, advice: Mapping[str, Any]) -> None:
        if advice["Refusal"]:
            _say(f"A run would update nothing: {advice['Refusal']}.")
        else:
            _say(f"A run would update {', '.join(advice['Changed']) or 'nothing'}.")
        _say("This was a dry run. Pulls, builds and the snapshot were not tried.")

    def _deploy(self, advice: Mapping[str, Any]) -> None:
        client = self._client
        name = self.name
        if advice["Refusal"]:
            raise CommandError(f"{name} runs as before. It was not updated: {advice['Refusal']}.")
        if not advice["Services"]:
            return
        before = advice["Deployment"]
        _say(f"Updating {', '.join(advice['Changed'])}." if advice["Changed"] else "No new version was found.")
        running = _running_services(client, name)
        if others := sorted(set(running.values()).difference(self._model["services"])):
            _say(f"Not in the Compose file or its active profiles, and so not updated: {', '.join(others)}.")

        options = ["--remove-orphans"] if self._arguments.remove_orphans else []
        if self._model["services"].keys() - set(advice["Services"]):
            # An orphan may be the former name of a service that is left out. This also overrides Compose's variable.
            options = ["--remove-orphans=false", *advice["Services"]]
        if _min_age_ns(self._arguments.min_age):
            options = ["--pull=never", *options]
        code = _up(client, self._compose, name, advice, options)
        progress = _ask_patiently(client, "GET", _path(name, "progress"))
        # Compose cannot repeat an `up` that was killed after it had disconnected a container from a changed network.
        has_stopped = progress["Interrupted"] or running.keys() - _running_services(client, name).keys()
        if code and has_stopped and progress["Deployment"] == before:
            raise CommandError(f"{_bring_back(client, name, before)} {_failure('up', code)}")
        result = _wait_for_verdict(client, name, before)
        if result["Stage"] != "good":
            raise CommandError(result["Message"])
        if code:
            raise CommandError(f"{result['Message']} But {_failure('up', code)}")
        _say(result["Message"])


def _run(client: Client, arguments: Namespace) -> None:
    signal.signal(signal.SIGTERM, _terminate)
    compose = _Compose(client, arguments)
    run = None
    with ExitStack() as connections:
        try:
            run = _Run(client, compose, compose.model(), arguments)
            _lock(_folder(arguments))
            if not arguments.dry_run:  # If this connection ends before the report, the engine knows of the kill.
                connections.enter_context(client.request("POST", _path(run.name, "run")))
            run.upgrade()
        except CommandError as error:
            _record_failure(client, run, arguments, str(error).partition("\n")[0])
            raise
        _tell_removals(_patiently(partial(client.post_json, _path(run.name, "report"), {"Findings": run.findings})))


def _min_age_ns(text: str) -> int:
    with suppress(ValueError):
        if 0 <= (age_ns := parse_duration_with_days(text or "0")) <= MIN_AGE_NS_MAX:
            return age_ns
    raise CommandError(f"Nothing was changed. --min-age needs a duration of up to ten years, such as 3d or 12h: {text}")


def _no_findings(arguments: Namespace) -> object:
    return {"is_dry_run": arguments.dry_run}


def _tell_removals(report: Mapping[str, Any]) -> None:
    if count := len(report["RemovedImages"]):
        _say(f"Removed {count} old image{'s' if count > 1 else ''}.")


def _up(client: Client, compose: _Compose, name: str, advice: Mapping[str, Any], options: Sequence[str]) -> int:
    """Run `up`, and repeat it if a signal or the end of the engine has interrupted it. Return its exit code."""
    engine_started_at = advice["EngineStartedAt"]
    for attempt in range(UP_ATTEMPTS):
        if attempt:
            _say("`docker compose up` was interrupted, and is repeated.")
        _wait_for_hooks(client, name)
        _set_tags(client, advice["Pins"])
        if not (code := compose.run("up", "--detach", *options)):
            break
        before = engine_started_at
        engine_started_at = _ask_patiently(client, "GET", _path(name, "progress"))["EngineStartedAt"]
        if 0 < code <= _SIGNALLED and engine_started_at == before:
            break
    return code


def _set_tags(client: Client, pins: Mapping[str, Mapping[str, str]]) -> None:
    """Point the tags to the judged images. This is done last, because another project's pull may move them."""
    for tag, image in {tag: image for images in pins.values() for tag, image in images.items()}.items():
        if "@" not in tag and (code := _docker(client, "tag", image, tag)):
            raise CommandError(f"`docker tag` has failed for {tag} with exit code {code}.")


def _docker(client: Client, *words: str) -> int:
    return subprocess.run([*client.docker, *words], stdout=subprocess.DEVNULL, check=False).returncode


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
    return _patiently(partial(client.json, method, path, query))


def _patiently(request: Callable[[], Any]) -> Any:
    """Send a request, and repeat it each second while the engine is away."""
    for _ in range(ENGINE_RETURN_S):
        try:
            return request()
        except ConnectionLostError:
            time.sleep(1)
    return request()


def _record_failure(client: Client, run: _Run | None, arguments: Namespace, failure: str) -> None:
    body = {"Findings": run.findings if run else _no_findings(arguments)}
    try:
        for project in [run.name] if run else arguments.project_name[-1:] or _projects_in_folder(client, arguments):
            _tell_removals(client.post_json(_path(project, "report"), body, {"failure": failure}))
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
        Argument("service", "update only these services, and those that are connected to them", "SERVICE", "*"),
        *_PROJECT_OPTIONS,
        Argument("--remove-orphans", "remove the containers of services that are no longer in the Compose file"),
        Argument("--retry", "deploy a version that was rolled back, or another source for a marked path"),
        Argument("--dry-run", "only ask the registries, and say what is new and what would be left out"),
        Argument("--min-age", "deploy an image only if its tag has had it for this long, such as 3d", "DURATION"),
    ),
    examples="upgrade\nupgrade -f /srv/wiki/compose.yaml --profile search\nupgrade --retry wiki\nupgrade --min-age 3d",
)


def main() -> int:
    return run_plugin(PLUGIN)
