"""What `docker upgrade --all` and `docker backup --all` share. Functions raise CommandError."""

import os
import shutil
import subprocess
from collections.abc import Iterable, Sequence
from typing import NamedTuple
from urllib.parse import quote

from engine.cli.plugins.client import Client, CommandError
from engine.cli.plugins.compose_files import default_paths
from engine.cli.plugins.output import say
from engine.cli.plugins.projects import COMPOSE
from engine.lib.printable import abridged

NAMES_MAX = 10
_SWARM_TASK_LABEL = "com.docker.swarm.task.id"


class Notice(NamedTuple):
    """Something that webhooks get when its key first appears. A warning also lasts until it is gone."""

    key: str
    text: str
    project: str = ""
    is_warning: bool = False


def local_client(client: Client) -> Client:
    """Put the engine's address into the environment, where it overrules each user's own choice of a context."""
    command = [*client.docker, "context", "inspect", "--format", "{{.Endpoints.docker.Host}}"]
    address = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False).stdout.strip()
    if not address.startswith("unix://"):
        raise CommandError("--all acts for the users of the engine's host. Run it there, with a unix socket.")
    os.environ["DOCKER_HOST"] = address
    os.environ.pop("DOCKER_CONTEXT", None)
    return Client(os.path.abspath(shutil.which(client.docker[0]) or client.docker[0]))


def writer_of_files(client: Client, project: str, folder: str, files: Iterable[str]) -> str:
    """Return how a project's containers can change what Compose would read; "" if they cannot.

    An example is `its container wiki-app-1 can write /srv/wiki/.env`.
    """
    paths = list(dict.fromkeys((folder, *files, *default_paths(folder))))
    writers = client.post_json(f"/projects/{quote(project, safe='')}/writable", {"Paths": paths})
    return next((f"its container {writers[path]} can write {path}" for path in paths if path in writers), "")


def report_run(client: Client, timer: str, results: Sequence[str], notices: Sequence[Notice]) -> None:
    """Let the engine send the run's news as one message.

    Args:
        client: The engine.
        timer: `upgrade` or `backup`.
        results: Sentences about what the run has done, which are always sent.
        notices: All that hold now. They replace those of the last run.
    """
    report = {
        "Results": results,
        "Notices": [
            {"Key": notice.key, "Text": notice.text, "Project": notice.project, "IsWarning": notice.is_warning}
            for notice in notices
        ],
    }
    client.post_json(f"/timers/{timer}/report", report)


def outside_projects(client: Client) -> list[Notice]:
    """Print and return the running containers that belong neither to a project nor to a swarm's service."""
    owner_labels = {f"{COMPOSE}config-hash", f"{COMPOSE}oneoff", _SWARM_TASK_LABEL}
    rows = client.json("GET", "/containers/json")
    names = sorted(row["Names"][0].removeprefix("/") for row in rows if owner_labels.isdisjoint(row["Labels"] or ()))
    if names:
        say(f"Not covered, because they are in no Compose project: {abridged(names, NAMES_MAX)}.")
    text = "The container {} is not covered, because it is in no Compose project."
    return [Notice(f"outside {name}", text.format(name)) for name in names]
