"""`docker upgrade`: updates a Compose project, or puts it back as it was (docs/guides/updates.md).

This client pulls, builds, and runs the commands of Compose that the engine asks for. The engine decides what changes,
takes the snapshot, checks the result and rolls back.
"""

import signal
import subprocess
import sys
import threading
import time
from argparse import Namespace
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from functools import cache
from typing import Any

from engine.cli.plugins import compose_model
from engine.cli.plugins.backup.objects import find, id_of_image, labels_of_image
from engine.cli.plugins.client import Client, CommandError, ConnectionLostError
from engine.cli.plugins.compose import PROJECT_OPTIONS, Compose, FrozenCompose
from engine.cli.plugins.compose_files import check_same_deployment, files_of_run
from engine.cli.plugins.launch import SUMMARIES
from engine.cli.plugins.output import print_outcome, say
from engine.cli.plugins.plugin import FAILED, Argument, Command
from engine.cli.plugins.projects import COMPOSE, first_containers, projects_in_folder, service_containers
from engine.cli.plugins.upgrade_all import await_outcome, options_of, path_of, upgrade_all, upgrade_container
from engine.lib import shell

TOKEN_HEADER = "Ishmael-Upgrade"  # noqa: S105 - the name of a header
HEARTBEAT_S = 5
ERROR_LENGTH_MAX = 300
_COMMANDS = {
    "stop": ("stop",),
    "up": ("up", "--detach", "--no-deps", "--no-build", "--pull=never", "--remove-orphans=false"),
}


class _Run:
    """One run for a project. Methods raise CommandError.

    Args:
        folder: The folder to which Compose has related the project's paths.
        files: The Compose files that it has read.

    Attributes:
        has_begun: The engine has begun an upgrade, and so records the outcome itself.
    """

    def __init__(
        self, client: Client, compose: FrozenCompose, arguments: Namespace, folder: str, files: Sequence[str]
    ) -> None:
        self._folder = folder
        self._files = files
        self._client = client
        self._compose = compose
        self._arguments = arguments
        self._model = compose.model()
        self.name: str = self._model["name"]
        self.has_begun = False
        self._is_applied = False
        self._failed_pulls: dict[str, str] = {}

    def upgrade(self, lock_id: str) -> Any:
        """Return the outcome."""
        arguments = self._arguments
        request = self._request() | {"Lock": lock_id}
        preview = self._client.post_json(path_of(self.name, "plan"), request)
        if not arguments.build:
            self._check_no_image_of_other_project(preview["Selected"])
        if not arguments.dry_run:
            request |= self._build(preview["Selected"], preview["Missing"], may_pull=not request["MinAge"])
        if preview["Registries"]:
            say(f"Asking the registries about the images of {self.name}.")
            preview = self._client.post_json(path_of(self.name, "plan"), request, {"ask": True}, preview["Registries"])
            request["Answers"] = preview["Answers"]
            self._failed_pulls |= preview["FailedPulls"] | ({} if arguments.dry_run else self._pull(preview["Pulls"]))
        request["FailedPulls"] = self._failed_pulls
        try:
            return self._follow(request)
        except (ConnectionLostError, KeyboardInterrupt) as error:
            if not self.has_begun:
                raise
            if isinstance(error, KeyboardInterrupt) and self._is_applied:
                say(
                    shell.message(
                        t"The upgrade continues in the engine, which is checking the new version. "
                        t"To abort it, run `docker rollback {self.name}`."
                    )
                )
                raise
        return await_outcome(self._client, self.name)

    def _request(self) -> dict[str, object]:
        model = self._model
        arguments = self._arguments
        if not (services := model.get("services")):
            raise CommandError("The Compose file has no service in its active profiles.")
        if unknown := [name for name in arguments.service if name not in services]:
            raise CommandError(f"The service {unknown[0]} is not in the Compose file or its active profiles.")
        if arguments.min_age and (ambiguous := compose_model.pulled_or_built(model)):
            problem = f"--min-age cannot tell the age of {ambiguous[0]}, which has both `image` and `build`"
            raise CommandError(f"{problem}. Remove `build` to pull it, or add `pull_policy: build` to build it.")
        if arguments.pull not in ("", "missing"):
            raise CommandError(f"--pull accepts only the value `missing`, not {arguments.pull}")
        containers = service_containers(self._client, self.name)
        overrides = compose_model.namespace_overrides(model, first_containers(containers))
        wanted = compose_model.services(model, self._compose.hashes(self.name, overrides))
        options = Namespace(**vars(arguments) | {"file": [], "project_directory": [self._folder]})
        variable = cache(Compose(self._client, options).variable)
        for name, service in wanted.items():
            service["Files"] = compose_model.copied_files(model, name, variable)
        if arguments.pull == "missing":
            for service in (wanted[name] for name in wanted if services[name].get("pull_policy") != "always"):
                service |= {"Refreshed": [], "Required": [*service["Refreshed"], *service["Required"]]}
        return {
            "Services": wanted,
            "Networks": compose_model.network_hashes(model),
            "NetworkSettings": compose_model.network_settings(model),
            "Inactive": self._compose.inactive_services(model),
            "Files": self._files,
            "ProjectsInFolder": [] if containers else projects_in_folder(self._client, arguments),
            "Only": arguments.service,
            "ForceRecreate": arguments.force_recreate,
            "RemoveOrphans": arguments.remove_orphans,
            "Online": arguments.online,
            **options_of(arguments),
        }

    def _pull(self, images_by_service: Mapping[str, Sequence[str]]) -> dict[str, str]:
        """Pull images by their digests, which moves no tag. Return the error of each service for which that fails."""
        pull = cache(self._pull_image)
        services = self._model["services"]
        return {
            name: error
            for name, images in images_by_service.items()
            for image in images
            if (error := pull(image, services[name].get("platform", "")))
        }

    def _pull_image(self, image: str, platform: str) -> str:
        """Return the error, or ""."""
        say(f"Pulling {image.partition('@')[0]}.")
        command = [*self._client.docker, "pull", *(("--platform", platform) if platform else ()), image]
        return _error_of(command)

    def _build(self, selected: Collection[str], missing: Collection[str], *, may_pull: bool) -> dict[str, object]:
        """Build what `compose up` would build, or with `--build` all. Return the fields of the request that say so."""
        wanted, unbuilt = [], []
        for name, service in self._model["services"].items():
            if name not in selected or "build" not in service:
                continue
            if not self._arguments.build and service.get("pull_policy") != "build":
                if name not in missing:
                    unbuilt.append(name)
                    continue
                if may_pull and "image" in service and service.get("pull_policy") != "never":
                    if not (error := self._pull_image(service["image"], service.get("platform", ""))):
                        continue
                    if self._arguments.online:  # CI has pushed that image, and the sources here may be months old.
                        self._failed_pulls[name] = error
                        continue
            wanted.append(name)
        if unbuilt:
            say(f"The images of these services are not rebuilt without --build: {', '.join(unbuilt)}.")
        if not wanted:
            return {}
        names = (compose_model.image_of(self._model, name) for name in wanted)
        images = {name: id_of_image(self._client, name) for name in names}
        failed, results = [], {}
        try:
            for name in wanted:
                if self._compose.run("build", name):
                    failed.append(name)
                image = compose_model.image_of(self._model, name)
                image_id = id_of_image(self._client, image)
                if name in failed or not self._other_builder(image_id):
                    results[image] = image_id
        finally:  # The tags go back only now, because one image may be built from another.
            built = self._client.post_json(path_of(self.name, "built"), {"Images": images})
        if moved := [tag for tag, image_id in built.items() if image_id not in results.values()]:
            raise CommandError(
                f"Another command has moved the tag {moved[0]} during the build. "
                "Make sure that no other project builds an image with that name."
            )
        return {"FailedBuilds": failed, "Built": built}

    def _check_no_image_of_other_project(self, selected: Collection[str]) -> None:
        """Refuse if a service with `build` would get an image that another project of this host has built.

        An image from a registry is accepted, because CI may have built it under any project's name.
        """
        deployed = {row["ImageID"] for row in service_containers(self._client, self.name)}
        for name, service in self._model["services"].items():
            if name not in selected or "build" not in service or service.get("pull_policy") in ("build", "always"):
                continue
            image = compose_model.image_of(self._model, name)
            inspected = find(self._client, "images", image)
            if not inspected or inspected["Id"] in deployed or inspected.get("Identity", {}).get("Pull"):
                continue
            if (other := self._other_builder(inspected["Id"])) and service_containers(self._client, other):
                raise CommandError(
                    f"{name} would get the image {image}, which the project {other} has built. Remove `image` from "
                    f"{name}, so that each project has its own image, and use --build. "
                    "To deploy the other project's image, remove `build` instead."
                )

    def _other_builder(self, image_id: str) -> str:
        """Return the other project for which Compose has built an image, or ""."""
        project = labels_of_image(self._client, image_id).get(COMPOSE + "project", "")
        return "" if project == self.name else project

    def _follow(self, request: Mapping[str, object]) -> Any:
        """Run the upgrade. Compose runs in a thread, because the engine may end the upgrade meanwhile."""
        threads: list[threading.Thread] = []
        try:
            with closing(self._client.messages("POST", path_of(self.name, "run"), document=request)) as messages:
                for message in messages:
                    self.has_begun = self.has_begun or "Number" in message
                    if "Status" in message:
                        say(message["Status"])
                    elif "Step" in message:
                        threads.append(threading.Thread(target=self._perform, args=(message,)))
                        threads[-1].start()
                    elif "Outcome" in message:
                        return message["Outcome"]
            raise ConnectionLostError("The connection to the engine was lost.")
        finally:
            self._compose.kill()
            for thread in threads:
                thread.join()

    def _perform(self, instruction: Mapping[str, Any]) -> None:
        """Run a command of Compose, and give its exit code to the engine."""
        headers = {TOKEN_HEADER: instruction["Token"]}
        code, failed_hook = FAILED, ""
        try:
            options = ["--force-recreate"] if instruction["ForceRecreate"] else []
            words = [*_COMMANDS[instruction["Step"]], *options, *instruction["Services"]]
            code, failed_hook = self._compose.run_detached(words, headers)
        except (OSError, ValueError) as error:
            say(f"Compose cannot be run: {error}")
        query = {"code": str(code), "hook": failed_hook}
        # If the engine does not take the code, it has ended the upgrade, and the main thread learns why.
        with (
            suppress(CommandError),
            self._client.request("POST", path_of(self.name, "continue"), query, headers=headers),
        ):
            self._is_applied = instruction["Step"] == "up" and not code


def upgrade_project(client: Client, arguments: Namespace) -> Any:
    """Run `docker upgrade` for one project, and return its outcome. Raises CommandError."""
    name, run = "", None
    try:
        compose = Compose(client, arguments)
        name = compose.model()["name"]
        with _locked(client, name) as lock_id:
            run = _prepare(client, compose, arguments, name)
            return run.upgrade(lock_id)
    except (CommandError, KeyboardInterrupt) as error:
        if not (arguments.dry_run or (run and run.has_begun)):
            failure = str(error).partition("\n")[0] or "`docker upgrade` was interrupted"
            _record_failure(client, name, arguments, failure)
        raise


def _prepare(client: Client, compose: Compose, arguments: Namespace, name: str) -> _Run:
    """Read the files for a person's run. They may have changed during the wait for the lock. Raises CommandError."""
    model = compose.model()
    if model["name"] != name:
        raise CommandError(
            f"The project's name in the Compose file has just changed, and is no longer {name}. Try again."
        )
    check_same_deployment(client, compose, arguments, name)
    folder, files = files_of_run(compose, arguments)
    frozen = FrozenCompose(client, arguments, model, folder, compose.inactive_services(model))
    return _Run(client, frozen, arguments, folder, files)


def _run(client: Client, arguments: Namespace) -> None:
    signal.signal(signal.SIGHUP, signal.SIG_IGN)  # Child processes inherit that.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if arguments.all:
        raise SystemExit(upgrade_all(client, arguments))
    if arguments.container:
        raise SystemExit(upgrade_container(client, arguments))
    if getattr(arguments, "except"):
        raise CommandError("--except needs --all.")
    outcome = upgrade_project(client, arguments)
    print_outcome(outcome)
    raise SystemExit(outcome["ExitCode"])


def _error_of(command: Sequence[str]) -> str:
    """Run a command. If it fails, print its errors and return the last line of them; otherwise return ""."""
    progress = None if sys.stdout.isatty() else subprocess.DEVNULL
    done = subprocess.run(command, stdout=progress, stderr=subprocess.PIPE, text=True, errors="replace", check=False)
    if not done.returncode:
        return ""
    lines = done.stderr.strip().splitlines() or [f"exit code {done.returncode}"]
    for line in lines:
        say(line)
    return lines[-1].removeprefix("Error response from daemon: ")[:ERROR_LENGTH_MAX]


@contextmanager
def _locked(client: Client, project: str) -> Iterator[str]:
    """Wait for any other `docker upgrade` of a project, and yield the id of the lock.

    During the block, heartbeats tell the engine that this client is alive.
    """
    messages = client.messages("POST", path_of(project, "lock"))
    for message in messages:
        if "Status" in message:
            say(message["Status"])
        elif "Lock" in message:
            break
    else:
        raise ConnectionLostError("The connection to the engine was lost.")
    lock_id: str = message["Lock"]
    has_ended = threading.Event()

    def send_heartbeats() -> None:
        due_at = time.monotonic() + HEARTBEAT_S
        with suppress(CommandError, OSError), closing(messages):  # The next request of the run reports the error.
            for _ping in messages:
                if has_ended.is_set():
                    return
                if time.monotonic() >= due_at:
                    with suppress(ConnectionLostError):
                        client.json("POST", path_of(project, "heartbeat"), {"lock": lock_id})
                    due_at = time.monotonic() + HEARTBEAT_S

    threading.Thread(target=send_heartbeats, daemon=True).start()
    try:
        yield lock_id
    finally:
        has_ended.set()


def _record_failure(client: Client, name: str, arguments: Namespace, failure: str) -> None:
    """Let the engine raise its warning, because nobody may be reading this output."""
    with suppress(CommandError):  # The engine is away, or busy with this project. The user sees the first error.
        for project in [name] if name else arguments.project_name[-1:] or projects_in_folder(client, arguments):
            client.json("POST", path_of(project, "report"), {"failure": failure})


PLUGIN = Command(
    "upgrade",
    SUMMARIES["upgrade"],
    _run,
    (
        Argument(
            "service",
            "update only these services, and those connected to them by depends_on or shared data",
            "SERVICE",
            "*",
        ),
        *PROJECT_OPTIONS,
        Argument(
            "--all", "update all running projects to the newest images of their tags, without reading any Compose file"
        ),
        Argument("--except", "with --all: leave this project or container alone", "NAME", "*"),
        Argument(
            "--container",
            "update this container and its project without a Compose file; later runs of --all then update it too",
            "NAME",
        ),
        Argument("--force-recreate", "recreate the containers, even if nothing has changed"),
        Argument("--build", "build all images that the Compose file builds"),
        Argument("--pull", "with the value `missing`, pull only the images that are not on this host", "POLICY"),
        Argument(
            "--timeout", "how long to wait for the new version to work before the upgrade fails, such as 1h", "DURATION"
        ),
        Argument("--online", "stop only the services that change, and do not roll back the data if the upgrade fails"),
        Argument("--no-rollback", "do not roll back if the upgrade fails"),
        Argument(
            "--retry",
            "deploy a version even if it was rolled back before; "
            "with SERVICE, also let that service switch to a different volume or folder for its data",
        ),
        Argument("--remove-orphans", "remove the containers of services that are no longer in the Compose file"),
        Argument("--dry-run", "only look for new images, run the checks, and print what would change"),
        Argument(
            "--min-age", "deploy a new image only after its tag has pointed to it for this long, such as 3d", "DURATION"
        ),
    ),
    examples="upgrade\nupgrade -f /srv/wiki/compose.yaml --profile search\nupgrade --retry --timeout 1h wiki\n"
    "upgrade --container pihole\nupgrade --all --min-age 3d --except shop",
)
