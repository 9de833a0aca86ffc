"""Finds a project's folder, and the files from which Compose makes its model. No label of a container is read."""

from __future__ import annotations

import os
from argparse import Namespace
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from engine.cli.plugins.client import CommandError
from engine.cli.plugins.compose import Compose
from engine.lib.files import is_file

_NAMES = ("compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml")
_OVERRIDES = tuple(name.replace(".", ".override.") for name in _NAMES)


class ProjectFiles(NamedTuple):
    """Absolute paths.

    Attributes:
        folder: The project's folder. It may contain symbolic links.
        named: The Compose files that an option or the environment names.
        compose: All Compose files.
        env: All files with variables.
    """

    folder: str
    named: list[str]
    compose: list[str]
    env: list[str]

    def has_includes(self) -> bool:
        """Return whether a Compose file may refer to further ones. Compose does not say which it has read."""
        texts = (Path(path).read_bytes() for path in self.compose)
        return any(b"include:" in text or (b"extends:" in text and b"file:" in text) for text in texts)


def find_files(compose: Compose, arguments: Namespace) -> ProjectFiles:
    """Find the files as Compose does, but not in the folders above. Raises CommandError."""
    start = os.path.abspath((arguments.project_directory or [os.curdir])[-1])
    named = [os.path.abspath(path) for path in arguments.file or _split(os.environ.get("COMPOSE_FILE", ""))]
    env = [
        os.path.abspath(path)
        for path in arguments.env_file or os.environ.get("COMPOSE_ENV_FILES", "").split(",")
        if path
    ]
    found = named or [os.path.abspath(path) for path in _split(_compose_file_in(env or [f"{start}/.env"]))]
    if not found and not (found := _existing(start, _NAMES)[:1]):
        raise CommandError(f"{start} has no Compose file: run `docker backup` in the project's folder, or use -f.")
    if not named:
        found += _existing(start, _OVERRIDES)
    folder = os.path.abspath(start if arguments.project_directory else os.path.dirname(found[0]))
    env += (*_existing(folder, (".env",)), *_env_files(compose.model_with_env_files()))
    return ProjectFiles(folder, named, found, env)


def _split(setting: str) -> list[str]:
    return list(filter(None, setting.split(os.environ.get("COMPOSE_PATH_SEPARATOR", ":"))))


def _existing(folder: str, names: tuple[str, ...]) -> list[str]:
    return [f"{folder}/{name}" for name in names if is_file(f"{folder}/{name}")]


def _compose_file_in(env_files: list[str]) -> str:
    texts = (os.fsdecode(Path(path).read_bytes()) for path in env_files if is_file(path))
    pairs = (line.strip().removeprefix("export ").partition("=") for text in texts for line in text.splitlines())
    return {key.strip(): value.strip().strip("'\"") for key, _, value in pairs}.get("COMPOSE_FILE", "")


def _env_files(model: Mapping[str, Any]) -> Iterator[str]:
    for service in model["services"].values():
        entries = service.get("env_file") or []
        for entry in [entries] if isinstance(entries, str) else entries:
            path = entry if isinstance(entry, str) else entry["path"]
            if is_file(path.replace("$$", "$")):
                yield path.replace("$$", "$")
            elif "$" in path:
                raise CommandError(f"This Compose does not say which file {path} is: write its path without variables.")
