"""What `docker upgrade` and `docker backup` need to know about the Compose project that the user has named."""

import json
import os
from argparse import Namespace
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from engine.cli.plugins.client import Client, CommandError
from engine.lib.clock import SECOND_NS
from engine.lib.gocompat.duration import parse_duration_with_days

COMPOSE = "com.docker.compose."
DURATION_NS_MAX = 3650 * 86_400 * SECOND_NS


def containers_with(client: Client, *labels: str) -> list[Any]:
    return list(client.json("GET", "/containers/json", {"all": True, "filters": json.dumps({"label": labels})}))


def service_containers(client: Client, project: str) -> list[Any]:
    """Return the rows of a project's containers, without those of `compose run`."""
    return containers_with(client, f"{COMPOSE}project={project}", f"{COMPOSE}oneoff=False")


def first_containers(rows: Sequence[Any]) -> dict[str, str]:
    """Return the id of each service's first container. `rows` is from `service_containers`."""
    rows = sorted(rows, key=lambda row: row["Names"], reverse=True)
    return {row["Labels"].get(f"{COMPOSE}service", ""): row["Id"] for row in rows}


def absolute(path: str) -> str:
    """Complete a path as Compose does: with the working directory as the shell has entered it, through its links."""
    shown = os.environ.get("PWD", "")
    is_current = shown.startswith("/") and os.path.realpath(shown) == os.getcwd()
    return os.path.normpath(os.path.join(shown if is_current else os.getcwd(), path))


def folder_of(arguments: Namespace) -> str:
    folders: list[str] = [*arguments.project_directory[-1:], *map(os.path.dirname, arguments.file), os.curdir]
    return os.path.abspath(folders[0])


def projects_in_folder(client: Client, arguments: Namespace) -> Sequence[str]:
    """Return the projects that were deployed from this folder, by any path. Compose names them after that path."""
    label, folder = f"{COMPOSE}project.working_dir", os.path.realpath(folder_of(arguments))
    all_labels = (row["Labels"] for row in containers_with(client, label, f"{COMPOSE}project"))
    return sorted({labels[f"{COMPOSE}project"] for labels in all_labels if _leads_to(labels[label], folder)})


def _leads_to(path: str, real_path: str) -> bool:
    """Return whether the value of a label, which may be any text, is a path that leads to `real_path`."""
    return path.startswith("/") and "\0" not in path and os.path.realpath(path) == real_path


def duration_of(option: str, text: str) -> int:
    """Return the value of an option in ns, or 0 for "". Raises CommandError."""
    with suppress(ValueError):
        if 0 <= (duration_ns := parse_duration_with_days(text or "0")) <= DURATION_NS_MAX:
            return duration_ns
    raise CommandError(f"{option} needs a duration of up to ten years, such as 3d or 12h: {text}")
