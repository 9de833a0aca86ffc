"""Finds the files that a run of `docker upgrade` reads, and notices if its project was deployed with another.

Compose does not print which files it reads, so this finds them in the same way. Source: compose-go cli/options.go.
"""

import os
from argparse import Namespace
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

from engine.cli.plugins.client import Client, CommandError
from engine.cli.plugins.compose import Compose
from engine.cli.plugins.projects import COMPOSE, absolute, folder_of, projects_in_folder, service_containers
from engine.lib import shell
from engine.lib.files import is_file

_FILE_NAMES = ("compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml")
_OVERRIDE_NAMES = tuple(f"{stem}.override.{end}" for stem in ("compose", "docker-compose") for end in ("yml", "yaml"))


def check_same_deployment(client: Client, compose: Compose, arguments: Namespace, project: str) -> None:
    """Raise CommandError if a run seems to be for another project, or lacks a file of the newest container."""
    if not (rows := service_containers(client, project)):
        return
    newest = max(rows, key=lambda row: row["Created"])
    labels = newest["Labels"]
    former_folder, folder = labels.get(f"{COMPOSE}project.working_dir", "/"), folder_of(arguments)
    is_elsewhere = os.path.realpath(former_folder) != os.path.realpath(folder)
    if is_elsewhere and not arguments.project_name:
        own = projects_in_folder(client, arguments)
        if own and project not in own:
            raise CommandError(
                f"This folder was deployed as the project {own[0]}, but its files now name the project {project}, "
                f"which was deployed from {former_folder}. Name the project that you mean with `-p`."
            )

    has_other_copy = is_elsewhere and _existing(labels.get(f"{COMPOSE}project.config_files", "").split(","))
    if has_other_copy and arguments.online and not arguments.project_name:
        raise CommandError(
            shell.message(
                t"{project} was deployed from {former_folder}, which still has its files. To deploy it from this "
                t"folder from now on, add `-p {project}`. "
                t"If this is another project, such as one for tests, give it its own name with `-p`."
            )
        )

    def labelled(label: str, row: Mapping[str, Any] = newest) -> list[str]:
        """Return the files of a label that exist. They may have moved together with the project's folder."""
        paths = filter(None, row["Labels"].get(f"{COMPOSE}project.{label}", "").split(","))
        old, new = f"{former_folder}/", f"{folder}/"
        return _existing(path if _existing([path]) else path.replace(old, new, 1) for path in paths)

    if arguments.online and arguments.file:  # Nobody reads the output of a job of CI.
        named = {os.path.basename(path) for path in arguments.file}
        deployed = sorted({path for row in rows for path in labelled("config_files", row)})
        if dropped := next((path for path in deployed if os.path.basename(path) not in named), ""):
            problem = (
                f"{project} was deployed with {dropped}, "
                "which Compose does not read because it is not among your `-f` options"
            )
            raise CommandError(shell.message(t"{problem}. Add `-f {dropped:path}`, or remove that file."))
    _check_same_files(compose, arguments, project, labelled("config_files"), labelled("environment_file"))


def _check_same_files(
    compose: Compose, arguments: Namespace, project: str, files: Sequence[str], env_files: Sequence[str]
) -> None:
    """Raise CommandError if a run does not read one of these files.

    With `-f`, the user has chosen the Compose files, and with `--env-file` in addition, the env files.
    """
    if arguments.file:
        files, env_files = [], [] if arguments.env_file else env_files
    of_run = _compose_files(compose, arguments) if files or env_files else []
    read = set(map(os.path.realpath, (*of_run, *_env_files(of_run, arguments))))
    if unread := [path for path in (*files, *env_files) if os.path.realpath(path) not in read]:
        options = [word for path in files for word in ("-f", path)]
        options += [word for path in env_files for word in ("--env-file", path)]
        raise CommandError(
            f"{project} was deployed with {unread[0]}, which this command would not read: "
            f"add the options `{shell.command(t'{options}')}`.\n"
            "To deploy without that file, "
            f"name only the other files with `-f`{'' if unread[0] in files else ' and `--env-file`'}."
        )


def files_of_run(compose: Compose, arguments: Namespace) -> tuple[str, list[str]]:
    """Return the folder to which Compose relates the project's paths, and its Compose files. All are absolute."""
    files = _compose_files(compose, arguments)
    folders = [*arguments.project_directory[-1:], *map(os.path.dirname, files), os.curdir]
    return absolute(folders[0]), list(map(absolute, files))


def _compose_files(compose: Compose, arguments: Namespace) -> list[str]:
    if arguments.file:
        return list(arguments.file)
    if named := compose.variable("COMPOSE_FILE"):
        return named.split(compose.variable("COMPOSE_PATH_SEPARATOR") or os.pathsep)
    return _default_files(Path(absolute((arguments.project_directory or [os.curdir])[-1])))


def _env_files(files: Sequence[str], arguments: Namespace) -> list[str]:
    default_env_files = [os.path.join(os.path.dirname(path), ".env") for path in (".", *files[:1])]
    return list(arguments.env_file or [*os.environ.get("COMPOSE_ENV_FILES", "").split(","), *default_env_files])


def _default_files(start: Path) -> list[str]:
    for folder in (start, *start.parents):
        if files := files_in(folder):
            return files
    return []


def files_in(folder: Path) -> list[str]:
    """Return the Compose file and the override that a folder has under their usual names."""
    files = _existing(str(folder / name) for name in _FILE_NAMES)[:1]
    return files and [*files, *_existing(str(folder / name) for name in _OVERRIDE_NAMES)[:1]]


def _existing(paths: Iterable[str]) -> list[str]:
    """Pass over the paths that this user cannot reach. Those in labels may be another user's, or another host's."""
    return [path for path in paths if os.access(path, os.F_OK) and is_file(path)]
