"""Notices that a run of `docker upgrade` lacks a file with which its project was deployed.

Compose does not print which files it reads, so this finds them in the same way. Source: compose-go cli/options.go.
"""

from __future__ import annotations

import os
import shlex
from argparse import Namespace
from collections.abc import Iterable
from pathlib import Path

from engine.cli.plugins.client import Client, CommandError
from engine.cli.plugins.compose import Compose
from engine.cli.plugins.projects import COMPOSE, containers_with, folder_of
from engine.lib.files import is_file

_FILE_NAMES = ("compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml")
_OVERRIDE_NAMES = tuple(f"{stem}.override.{end}" for stem in ("compose", "docker-compose") for end in ("yml", "yaml"))


def check_same_files(client: Client, compose: Compose, arguments: Namespace, project: str) -> None:
    """Raise CommandError if a run without `-f` does not read an existing file of the project's newest container."""
    if arguments.file:
        return
    rows = containers_with(client, f"{COMPOSE}project={project}", f"{COMPOSE}oneoff=False")
    labels = max(rows, key=lambda row: row["Created"])["Labels"] if rows else {}
    files = _existing(labels.get(f"{COMPOSE}project.config_files", "").split(","))
    env_files = _existing(labels.get(f"{COMPOSE}project.environment_file", "").split(","))
    read = set(map(os.path.realpath, _files_of_run(compose, arguments))) if files or env_files else set()
    if unread := [path for path in (*files, *env_files) if os.path.realpath(path) not in read]:
        options = [word for path in files for word in ("-f", path)]
        options += [word for path in env_files for word in ("--env-file", path)]
        raise CommandError(
            f"{project} was deployed with {unread[0]}, which this run does not read: "
            f"add the options `{shlex.join(options)}`.\n"
            "To do without that file, name the others with `-f`."
        )


def _files_of_run(compose: Compose, arguments: Namespace) -> list[str]:
    """Return the Compose files and the files with variables that Compose reads without `-f`."""
    if named := compose.variable("COMPOSE_FILE"):
        files = named.split(compose.variable("COMPOSE_PATH_SEPARATOR") or os.pathsep)
    else:
        files = _default_files(Path(folder_of(arguments)))
    default_env_files = [os.path.join(os.path.dirname(path), ".env") for path in (".", *files[:1])]
    return [*files, *(arguments.env_file or [*os.environ.get("COMPOSE_ENV_FILES", "").split(","), *default_env_files])]


def _default_files(start: Path) -> list[str]:
    for folder in (start, *start.parents):
        if files := _existing(str(folder / name) for name in _FILE_NAMES):
            return [files[0], *_existing(str(folder / name) for name in _OVERRIDE_NAMES)[:1]]
    return []


def _existing(paths: Iterable[str]) -> list[str]:
    return list(filter(is_file, paths))
