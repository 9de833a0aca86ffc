"""Compares the `configs` and `secrets` that Compose has copied into containers with those of the model.

Compose's hash of a service lacks their contents, so a change of one alone gives no new container.
"""

import base64
import json
import tarfile
from collections.abc import Callable, Mapping
from typing import Any

from engine.cli.plugins import compose_model
from engine.cli.plugins.client import Client, NotFoundError


def outdated_files(
    client: Client, model: Mapping[str, Any], container_ids: Mapping[str, str], variable: Callable[[str], str]
) -> dict[str, str]:
    """Return the path of a file that has another content than the model says, for each service with such a file.

    Args:
        client: The engine.
        model: The project as Compose prints it.
        container_ids: The first container of each service.
        variable: Returns the value that a variable has for Compose.
    Raises:
        CommandError: A request has failed.
    """
    return {
        name: path
        for name in container_ids.keys() & model["services"].keys()
        for path, content in compose_model.copied_files(model, name, variable).items()
        if _is_outdated(client, container_ids[name], path, content.encode())
    }


def _is_outdated(client: Client, container_id: str, path: str, content: bytes) -> bool:
    """Return whether a container has got another content. What it has changed itself does not count."""
    try:
        with client.request("GET", f"/containers/{container_id}/archive", {"path": path}) as response:
            status = json.loads(base64.b64decode(response.headers["X-Docker-Container-Path-Stat"]))
            if "." in status["mtime"]:  # Compose's copy has a time in whole seconds.
                return False
            with tarfile.open(fileobj=response, mode="r|") as archive:
                entry = archive.next()
                file = archive.extractfile(entry) if entry and entry.isfile() else None
                return file is not None and file.read(len(content) + 1) != content
    except NotFoundError:
        return False
