"""Finds the files from which Compose has made a project, and asks Compose for further files and labels.

A timer does this as root. So Compose reads the files only as their owner, and only if no container can write them. It
can add nothing to a backup but single files which that user can read.
"""

import os
from argparse import Namespace
from collections.abc import Collection, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from engine.cli.plugins import compose_model
from engine.cli.plugins.accounts import account_of
from engine.cli.plugins.backup import objects
from engine.cli.plugins.backup.index import Deployment
from engine.cli.plugins.backup.paths import innermost
from engine.cli.plugins.client import Client, CommandError
from engine.cli.plugins.compose import Compose
from engine.cli.plugins.compose_files import files_in
from engine.cli.plugins.projects import COMPOSE, first_containers, service_containers
from engine.formats.project.inventory import Category, Inventory
from engine.lib.files import has_entry, is_directory, is_file

NO_FILES = "the Compose files (they are not on this host)"
_LOCAL_FILES_ONLY = {"COMPOSE_EXPERIMENTAL_GIT_REMOTE": "false", "COMPOSE_EXPERIMENTAL_OCI_REMOTE": "false"}
"""Turns off `include` from a server. Its address can contain variables, and so send out what Compose can read."""


class ProjectFiles(msgspec.Struct, kw_only=True):
    """What a project's Compose files add to its containers. Paths are absolute.

    Attributes:
        deployment: How Compose was called for the newest container; None if its files are not on this host.
        files: The Compose files, the env files, and the single files of services without a container.
        services: The services of all profiles, as the engine takes them.
        images: The names of the images that only hooks and services without a container need.
        networks: The names of the external networks.
        volumes: The names of the external volumes.
        needed: The paths that are saved only if they lie in a saved folder, each with its use.
        unknown: What the project may need, and whose paths are not known, each with the reason.
    """

    deployment: Deployment | None = None
    files: set[str] = set()
    services: dict[str, Any] = {}
    images: set[str] = set()
    networks: set[str] = set()
    volumes: set[str] = set()
    needed: dict[str, str] = {}
    unknown: set[str] = set()

    def add(self, other: ProjectFiles) -> None:
        for name in self.__struct_fields__[1:]:
            getattr(self, name).update(getattr(other, name))

    def unsaved(self, inventory: Inventory) -> list[str]:
        """Return what the project needs and a backup with this inventory lacks, apart from its entries."""
        needed = (f"{path} ({use})" for path, use in self.needed.items() if not _is_listed(inventory, path))
        return [*needed, *sorted(self.unknown)]


def find_files(
    client: Client, project: str, writable: Collection[str], given: Deployment | None = None
) -> ProjectFiles:
    """Return the files that the containers name, and what Compose adds if it can be asked. Raises CommandError.

    `writable` has the real paths that containers can write, and `given` the files that a user has named.
    """
    rows = service_containers(client, project)
    deployments = [*recorded_deployments(client, rows), *filter(None, [given])]
    if not deployments:
        return ProjectFiles(unknown={NO_FILES} if rows else set())
    found = ProjectFiles(deployment=deployments[-1])
    for deployment in reversed(dict.fromkeys(reversed(deployments))):
        folder = deployment.folder
        paths = [path for path in (*deployment.files, *deployment.env_files, f"{folder}/.env") if is_file(path)]
        found.files.update(paths)
        try:
            _check_not_writable((folder, *paths), writable)
            read = partial(_read, client.without_options(), project, deployment, first_containers(rows))
            found.add(msgspec.convert(account_of(os.stat(paths[0]).st_uid, folder).call(read), ProjectFiles))
        except CommandError as error:
            reason = str(error).rstrip(".")
            found.unknown.add(
                f"env files and other files outside {folder}, if the project has any. "
                f"The Compose files, which would name them, cannot be read: {reason}"
            )
    return found


def _check_not_writable(paths: Sequence[str], writable: Collection[str]) -> None:
    for path in paths:
        if any(innermost(os.path.realpath(place), writable) for place in (path, os.path.dirname(path))):
            raise CommandError(f"{path} was not read, because a container could have changed it")


def recorded_deployments(client: Client, rows: Sequence[Any]) -> Iterator[Deployment]:
    """Yield how Compose was called for each container, oldest first, if those files are on this host.

    A file that was removed since then is left out. If all are gone, as after a renaming, the folder's own count.
    """
    for row in reversed(rows):
        labels = row["Labels"]
        files = labels.get(f"{COMPOSE}project.config_files", "").split(",")
        folder = labels.get(f"{COMPOSE}project.working_dir", "")
        env_files = labels.get(label := f"{COMPOSE}project.environment_file", "")
        # Compose sets that label only for `--env-file`, so otherwise an image could choose it.
        if env_files and objects.labels_of_image(client, row["ImageID"]).get(label) == env_files:
            env_files = ""
        if not (folder.startswith("/") and is_directory(folder)):
            continue
        if files := [path for path in files if path.startswith("/") and is_file(path)] or files_in(Path(folder)):
            yield Deployment(folder=folder, files=tuple(files), env_files=tuple(filter(is_file, env_files.split(","))))


def _read(client: Client, project: str, deployment: Deployment, present: Collection[str]) -> object:
    """Return the `ProjectFiles` of one deployment as JSON. `present` has the services with a container."""
    os.environ.update(_LOCAL_FILES_ONLY)
    folder, files = deployment.folder, deployment.files
    options = Namespace(
        project_name=[project], project_directory=[folder], file=files, env_file=deployment.env_files, profile=[]
    )
    compose = Compose(client, options)
    full_model, with_env_files = compose.model_of_all_profiles(), compose.model_with_env_files()
    model = full_model or compose.model()
    found = ProjectFiles(
        services=compose_model.services(model, {}),
        networks=set(compose_model.external_names(model, "networks")),
        volumes=set(compose_model.external_names(model, "volumes")),
        unknown=set(_unknown(deployment, knows_profiles=bool(full_model), knows_env_files=bool(with_env_files))),
    )
    named = dict.fromkeys(
        compose_model.service_files(with_env_files or {}), "the owner of the Compose file cannot read it"
    )
    for name, service in model["services"].items():
        if is_directory(context := service.get("build", {}).get("context", "")):
            found.needed[context] = f"the build context of {name}"
        if name not in present:
            named |= dict.fromkeys(compose_model.bound_paths(model, name), f"mounted by {name}, which has no container")
        if name in present or not service.get("profiles"):
            found.images.update(_images(found.services[name], has_container=name in present))
    found.files = {path for path in named if os.access(path, os.R_OK) and is_file(path)}
    found.needed |= {path: use for path, use in named.items() if path not in found.files and _may_exist(path)}
    return msgspec.to_builtins(found)


def _images(service: Mapping[str, Any], *, has_container: bool) -> list[str]:
    own = [] if has_container else [service["Image"], *service["MountedImages"]]
    return [*own, *service["HookImages"]] if service["Replicas"] else []


def _may_exist(path: str) -> bool:
    """Compose 2.26 does not resolve the variables in the path of an env file."""
    try:
        return "$" in path or has_entry(path)
    except OSError:
        return True


def _unknown(deployment: Deployment, *, knows_profiles: bool, knows_env_files: bool) -> Iterator[str]:
    if not knows_profiles:
        yield "the bind mounts of services in inactive profiles (Compose cannot read those services)"
    lines = (line for path in deployment.files for line in Path(path).read_bytes().splitlines())
    text = b"\n".join(line for line in lines if not line.lstrip().startswith(b"#"))
    if not knows_env_files and b"env_file" in text:
        yield (
            f"any files outside {deployment.folder} that `env_file` refers to "
            "(this version of Compose does not list them)"
        )
    # Compose does not say which files it has read for these.
    if b"include:" in text or (b"extends:" in text and b"file:" in text):
        yield f"any files outside {deployment.folder} that `include` or `extends` refers to"


def _is_listed(inventory: Inventory, path: str) -> bool:
    """Return whether a path is saved or named already. What lies in a system path, such as /srv, is neither."""
    real_path = os.path.realpath(path)
    entry = inventory.entry_at(real_path)
    return entry is not None and (entry.category is not Category.SYSTEM or entry.source == real_path)
