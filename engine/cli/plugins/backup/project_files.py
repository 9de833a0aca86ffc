"""Finds the files from which Compose has made a project, and reads the project's model from them.

The containers say which files were used, so a backup needs no options that repeat those of `docker compose up`.
"""

from __future__ import annotations

import os
from argparse import Namespace
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from msgspec.structs import replace

from engine.cli.plugins import compose_model
from engine.cli.plugins.backup import objects
from engine.cli.plugins.backup.index import Deployment
from engine.cli.plugins.client import Client, CommandError
from engine.cli.plugins.compose import Compose
from engine.cli.plugins.projects import COMPOSE, absolute, containers_with, first_containers, projects_in_folder
from engine.formats.project.inventory import Category, Inventory
from engine.lib.files import has_entry, is_directory, is_file

_NAMES = ("compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml")
_OVERRIDES = tuple(name.replace(".", ".override.") for name in _NAMES)


class ProjectFiles(NamedTuple):
    """A project as its Compose files have it. Paths are absolute.

    Attributes:
        compose_files: All Compose files whose names are known.
        env_files: All files with variables.
        knows_env_files: False if Compose has not said which files `env_file` names.
        services: The services of the active profiles, as the engine takes them.
        full_model: The model with all profiles; None if Compose cannot read the inactive ones.
    """

    deployment: Deployment
    compose_files: list[str]
    env_files: list[str]
    knows_env_files: bool
    model: Mapping[str, Any]
    services: Mapping[str, Any]
    full_model: Mapping[str, Any] | None

    def unsaved(self, inventory: Inventory) -> Iterator[str]:
        """Yield what the project needs and a backup with this inventory lacks, apart from its entries."""
        folder = self.deployment.folder
        if self.full_model is None:
            yield "what the services of inactive profiles bind (Compose cannot read them)"
        for name, service in (self.full_model or self.model)["services"].items():
            context = service.get("build", {}).get("context", "")
            if is_directory(context) and not _is_listed(inventory, context):
                yield f"{context} (the build context of {name})"
            if name not in self.services and self.full_model is not None:
                for path in filter(has_entry, compose_model.bound_paths(self.full_model, name)):
                    if not _is_listed(inventory, path):
                        yield f"{path} (of {name}, whose profile is not active)"
        texts = [Path(path).read_bytes() for path in self.compose_files]
        if not self.knows_env_files and any(b"env_file" in text for text in texts):
            yield f"files outside {folder} that `env_file` names (this Compose does not say which)"
        # Compose does not say which files it has read for these.
        if any(b"include:" in text or (b"extends:" in text and b"file:" in text) for text in texts):
            yield f"files outside {folder} that `include` or `extends` name"


def project_name(client: Client, arguments: Namespace) -> str:
    """Return the name of the project that the options or the working directory stand for. Raises CommandError."""
    if arguments.project_name:
        return str(arguments.project_name[-1])
    name: str = Compose(client, arguments).model()["name"]
    deployed = projects_in_folder(client, arguments)
    if deployed and not first_containers(client, name):
        raise CommandError(f"The project in this folder has the name {deployed[0]}: add `-p {deployed[0]}`.")
    return name


def find_files(client: Client, project: str, arguments: Namespace) -> ProjectFiles | None:
    """Return a project's files, or None if they are not on this host. Raises CommandError."""
    rows = containers_with(client, f"{COMPOSE}project={project}", f"{COMPOSE}oneoff=False")
    recorded = recorded_deployments(client, rows)
    deployment = _chosen(_given_deployment(arguments), recorded, arguments)
    if deployment is None:
        return None
    compose = compose_of(client, project, deployment)
    full_model = compose.model_of_all_profiles()
    model = compose.model()
    deployed = {row["Labels"].get(f"{COMPOSE}service") for row in rows}
    if rows and not recorded and deployed.isdisjoint((full_model or model)["services"]):
        return None  # The working directory has the files of another project.
    running = {row["Labels"].get(f"{COMPOSE}service") for row in rows if row["State"] == "running"}
    if profiles := _profiles_of(running - model["services"].keys(), full_model):
        deployment = replace(deployment, profiles=[*deployment.profiles, *profiles])
        compose = compose_of(client, project, deployment)
        model = compose.model()
    overrides = compose_model.namespace_overrides(model, first_containers(client, project))
    services = compose_model.services(model, compose.hashes(project, overrides))
    for name, service in services.items():  # A service may have no container that shows them.
        service["Mounts"] |= compose_model.secret_mounts(model, name)
    with_env_files = compose.model_with_env_files()
    deployments = (deployment, *recorded)
    compose_files = [path for found in deployments for path in found.files]
    env_files = [path for found in deployments for path in found.env_files]
    env_files += (*_existing(deployment.folder, (".env",)), *_env_files(with_env_files or {"services": {}}))
    if deployment.files == _default_files(deployment.folder, deployment.env_files):
        deployment = replace(deployment, files=[])
    return ProjectFiles(
        deployment,
        sorted(set(compose_files)),
        sorted(set(env_files)),
        with_env_files is not None,
        model,
        services,
        full_model,
    )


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
    """Return how Compose was called for each container, newest first, if those files are on this host."""
    found = []
    for row in sorted(rows, key=lambda row: -row["Created"]):
        labels = row["Labels"]
        files = labels.get(f"{COMPOSE}project.config_files", "").split(",")
        folder = labels.get(f"{COMPOSE}project.working_dir", "")
        env_files = labels.get(label := f"{COMPOSE}project.environment_file", "")
        # Compose sets that label only for `--env-file`, so otherwise an image could choose it.
        if env_files and objects.labels_of_image(client, row["ImageID"]).get(label) == env_files:
            env_files = ""
        if folder.startswith("/") and all(path.startswith("/") and is_file(path) for path in files):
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
