"""Finds the files from which Compose has made a project, and reads the project's model from them.

The containers say which files were used, so a backup needs no options that repeat those of `docker compose up`.
"""

import os
from argparse import Namespace
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from engine.cli.plugins import compose_model
from engine.cli.plugins.backup import objects
from engine.cli.plugins.backup.index import Deployment
from engine.cli.plugins.client import Client, CommandError
from engine.cli.plugins.compose import Compose
from engine.cli.plugins.projects import COMPOSE, absolute, first_containers, projects_in_folder, service_containers
from engine.formats.project.inventory import Category, Inventory
from engine.lib import shell
from engine.lib.files import has_entry, is_directory, is_file

_NAMES = ("compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml")
_OVERRIDES = tuple(name.replace(".", ".override.") for name in _NAMES)


class ProjectFiles(msgspec.Struct, frozen=True, kw_only=True):
    """A project as its Compose files have it. Paths are absolute. The defaults are for files that were not read.

    Attributes:
        compose_files: All Compose files whose names are known.
        env_files: All files with variables, and other single files that are saved like them.
        model: The project with its active profiles.
        services: The services of that model, as the engine takes them.
        full_model: The model with all profiles; `model` if Compose cannot read the inactive ones.
        unsaved_services: The services whose binds are saved only if a container has them, each with the reason.
        unknown: What the project may need, and whose paths are not known, each with the reason.
        warnings: Sentences for whoever restores these files.
    """

    deployment: Deployment
    compose_files: list[str]
    env_files: list[str]
    model: dict[str, Any] = {}
    services: dict[str, Any] = {}
    full_model: dict[str, Any] = {}
    unsaved_services: dict[str, str] = {}
    unknown: list[str] = []
    warnings: list[str] = []

    def separate_files(self) -> list[str]:
        """Return the Compose files of other containers that the deployment lacks."""
        used = set(map(os.path.realpath, self.deployment.files))
        return [path for path in self.compose_files if os.path.realpath(path) not in used]

    def unsaved(self, inventory: Inventory) -> Iterator[str]:
        """Yield what the project needs and a backup with this inventory lacks, apart from its entries."""
        for name, service in self.full_model.get("services", {}).items():
            context = service.get("build", {}).get("context", "")
            if is_directory(context) and not _is_listed(inventory, context):
                yield f"{context} (the build context of {name})"
            if name in self.unsaved_services:
                for path in filter(has_entry, compose_model.bound_paths(self.full_model, name)):
                    if not _is_listed(inventory, path):
                        yield f"{path} (of {name}, {self.unsaved_services[name]})"
        yield from self.unknown


def project_name(client: Client, arguments: Namespace) -> str:
    """Return the name of the project that the options or the working directory stand for. Raises CommandError."""
    if arguments.project_name:
        return str(arguments.project_name[-1])
    name: str = Compose(client, arguments).model()["name"]
    deployed = projects_in_folder(client, arguments)
    if deployed and not service_containers(client, name):
        raise CommandError(
            shell.message(t"The project in this folder has the name {deployed[0]}: add `-p {deployed[0]}`.")
        )
    return name


def find_files(client: Client, project: str, arguments: Namespace) -> ProjectFiles | None:
    """Return a project's files, or None if they are not on this host. Raises CommandError."""
    rows = service_containers(client, project)
    recorded = recorded_deployments(client, rows)
    deployment = _chosen(_given_deployment(arguments), recorded, arguments)
    if deployment is None:
        return None
    try:
        files = read_files(client, project, unread_files(deployment, recorded), rows)
    except CommandError as error:
        advice = "If the files need their owner's `HOME` or variables, set those, or use `docker backup --all`."
        raise CommandError(f"{error} {advice}") from error
    if rows and not recorded and first_containers(rows).keys().isdisjoint(files.full_model["services"]):
        return None  # The working directory has the files of another project.
    return files


def unread_files(deployment: Deployment, recorded: Sequence[Deployment]) -> ProjectFiles:
    """Return the files that are known without reading any. `recorded` is from `recorded_deployments`."""
    deployments = (deployment, *recorded)
    env_files = {path for found in deployments for path in found.env_files}
    return ProjectFiles(
        deployment=deployment,
        compose_files=sorted({path for found in deployments for path in found.files}),
        env_files=sorted({*env_files, *_existing(deployment.folder, (".env",))}),
    )


def read_files(client: Client, project: str, known: ProjectFiles, rows: Sequence[Any]) -> ProjectFiles:
    """Let Compose read a project's files. This sends no request to the engine.

    Args:
        client: The docker CLI.
        project: The project's name, which overrules that in the files.
        known: From `unread_files`.
        rows: From `service_containers`.
    Raises:
        CommandError: Compose has failed.
    """
    deployment = known.deployment
    compose = compose_of(client, project, deployment)
    full_model = compose.model_of_all_profiles()
    model = compose.model()
    running = {row["Labels"].get(f"{COMPOSE}service") for row in rows if row["State"] == "running"}
    if profiles := _profiles_of(running - model["services"].keys(), full_model):
        deployment = replace(deployment, profiles=[*deployment.profiles, *profiles])
        compose = compose_of(client, project, deployment)
        model = compose.model()
    overrides = compose_model.namespace_overrides(model, first_containers(rows))
    services = compose_model.services(model, compose.hashes(project, overrides))
    for name, service in services.items():  # A service may have no container that shows them.
        service["Mounts"] |= compose_model.secret_mounts(model, name)
    with_env_files = compose.model_with_env_files()
    if deployment.files == _default_files(deployment.folder, deployment.env_files):
        deployment = replace(deployment, files=[])
    inactive = (full_model or model)["services"].keys() - services.keys()
    return ProjectFiles(
        deployment=deployment,
        compose_files=known.compose_files,
        env_files=sorted({*known.env_files, *_env_files(with_env_files or {"services": {}})}),
        model=model,
        services=services,
        full_model=full_model or model,
        unsaved_services=dict.fromkeys(inactive, "whose profile is not active"),
        unknown=list(_unknown(known, knows_profiles=bool(full_model), knows_env_files=bool(with_env_files))),
    )


def _unknown(files: ProjectFiles, *, knows_profiles: bool, knows_env_files: bool) -> Iterator[str]:
    folder = files.deployment.folder
    for path in files.separate_files():
        yield f"files outside {folder} that only {path} names (it was deployed by a command of its own)"
    if not knows_profiles:
        yield "what the services of inactive profiles bind (Compose cannot read them)"
    texts = list(map(_without_comments, files.compose_files))
    if not knows_env_files and any(b"env_file" in text for text in texts):
        yield f"files outside {folder} that `env_file` names (this Compose does not say which)"
    # Compose does not say which files it has read for these.
    if any(b"include:" in text or (b"extends:" in text and b"file:" in text) for text in texts):
        yield f"files outside {folder} that `include` or `extends` name"


def _without_comments(path: str) -> bytes:
    return b"\n".join(line for line in Path(path).read_bytes().splitlines() if not line.lstrip().startswith(b"#"))


def compose_of(client: Client, project: str, deployment: Deployment) -> Compose:
    """Return Compose for a deployment, wherever this command runs. With "", Compose chooses the project's name."""
    options = Namespace(
        project_name=[project] if project else [],
        project_directory=[deployment.folder],
        file=deployment.files or _default_files(deployment.folder, deployment.env_files),
        env_file=deployment.env_files,
        profile=deployment.profiles,
    )
    return Compose(client, options)


def _given_deployment(arguments: Namespace) -> Deployment:
    """Return the files that Compose would read for the options of this command, but not in the folders above."""
    start = absolute((arguments.project_directory or [os.curdir])[-1])
    variable = os.environ.get("COMPOSE_ENV_FILES", "").split(",")
    env_files = [absolute(path) for path in arguments.env_file or variable if path]
    files = list(map(absolute, arguments.file or _split(os.environ.get("COMPOSE_FILE", ""))))
    files = files or _default_files(start, env_files)
    folder = os.path.dirname(files[0]) if files and not arguments.project_directory else start
    profiles = list(filter(None, arguments.profile or os.environ.get("COMPOSE_PROFILES", "").split(",")))
    return Deployment(folder=folder, files=files, env_files=env_files, profiles=profiles)


def recorded_deployments(client: Client, rows: Sequence[Any]) -> list[Deployment]:
    """Return how Compose was called for each container, newest first, if those files are on this host.

    A file that was removed since then is left out. If all are gone, as after a renaming, the folder's own count.
    """
    found = []
    for row in sorted(rows, key=lambda row: -row["Created"]):
        labels = row["Labels"]
        files = labels.get(f"{COMPOSE}project.config_files", "").split(",")
        folder = labels.get(f"{COMPOSE}project.working_dir", "")
        env_files = labels.get(label := f"{COMPOSE}project.environment_file", "")
        # Compose sets that label only for `--env-file`, so otherwise an image could choose it.
        if env_files and objects.labels_of_image(client, row["ImageID"]).get(label) == env_files:
            env_files = ""
        if not (folder.startswith("/") and is_directory(folder)):
            continue
        if files := [path for path in files if path.startswith("/") and is_file(path)] or files_in(folder):
            found.append(Deployment(folder=folder, files=files, env_files=list(filter(is_file, env_files.split(",")))))
    return found


def _chosen(given: Deployment, recorded: Sequence[Deployment], arguments: Namespace) -> Deployment | None:
    """Return the deployment of the containers, unless the user has named at least its files, or they are gone."""
    if not recorded:
        return given if given.files else None
    used = max(recorded, key=lambda deployment: len(deployment.files))
    if arguments.file and set(map(os.path.realpath, used.files)) <= set(map(os.path.realpath, given.files)):
        used = replace(used, files=given.files)
    return replace(used, env_files=given.env_files or used.env_files, profiles=given.profiles)


def _profiles_of(services: set[str], full_model: Mapping[str, Any] | None) -> list[str]:
    """Return profiles that make these services active."""
    known = full_model["services"] if full_model else {}
    return sorted({known[name]["profiles"][0] for name in services if known.get(name, {}).get("profiles")})


def _default_files(folder: str, env_files: Sequence[str]) -> list[str]:
    """Return the Compose files that Compose finds in a folder by itself."""
    named = _split(_compose_file_in(env_files or [f"{folder}/.env"]))
    if named:
        return [os.path.normpath(os.path.join(folder, path)) for path in named]
    return files_in(folder)


def files_in(folder: str) -> list[str]:
    """Return the Compose file and the override that a folder has under their usual names."""
    found = _existing(folder, _NAMES)[:1]
    return found and [*found, *_existing(folder, _OVERRIDES)[:1]]


def _split(setting: str) -> list[str]:
    return list(filter(None, setting.split(os.environ.get("COMPOSE_PATH_SEPARATOR", ":"))))


def _existing(folder: str, names: tuple[str, ...]) -> list[str]:
    return [f"{folder}/{name}" for name in names if is_file(f"{folder}/{name}")]


def _compose_file_in(env_files: Sequence[str]) -> str:
    texts = (os.fsdecode(Path(path).read_bytes()) for path in env_files if is_file(path))
    pairs = (line.strip().removeprefix("export ").partition("=") for text in texts for line in text.splitlines())
    return {key.strip(): value.strip().strip("'\"") for key, _, value in pairs}.get("COMPOSE_FILE", "")


def _env_files(model: Mapping[str, Any]) -> Iterator[str]:
    for path in compose_model.service_files(model):
        if is_file(path):
            yield path
        elif "$" in path:
            raise CommandError(f"This Compose does not say which file {path} is: write its path without variables.")


def _is_listed(inventory: Inventory, path: str) -> bool:
    """Return whether a path is saved or named already. What lies in a system path, such as /srv, is neither."""
    real_path = os.path.realpath(path)
    entry = inventory.entry_at(real_path)
    return entry is not None and (entry.category is not Category.SYSTEM or entry.source == real_path)
