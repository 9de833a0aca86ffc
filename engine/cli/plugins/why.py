"""`docker why`: prints what `replay why` says on the engine's host."""

import os
import sys
from argparse import Namespace

from engine.cli.plugins.client import Client
from engine.cli.plugins.launch import SUMMARIES
from engine.cli.plugins.plugin import Argument, Command, container_names, volume_names


def _why(client: Client, arguments: Namespace) -> None:
    query = {
        "object": arguments.object,
        "all": arguments.all,
        "since": arguments.since,
        "json": arguments.json,
        "tz": _time_zone(),
    }
    with client.request("GET", "/why", query) as response:
        sys.stdout.buffer.write(response.read())


def _time_zone() -> str:
    """Return the name of the user's time zone, such as `Europe/Berlin`, or "" if it has none."""
    setting = os.environ.get("TZ", "").removeprefix(":") or "/etc/localtime"
    return os.path.realpath(setting).partition("/zoneinfo/")[2] if setting.startswith("/") else setting


def _objects(client: Client) -> list[str]:
    networks = [network["Name"] for network in client.json("GET", "/networks")]
    return [*container_names(client), *volume_names(client), *networks]


PLUGIN = Command(
    "why",
    SUMMARIES["why"],
    _why,
    (
        Argument("object", "a name or an id; without one, recent failures are listed", "OBJECT", "?", _objects),
        Argument("-a --all", "also print all its events"),
        Argument("--since", "without an object: list the failures since then, such as 03:00 or '2h ago'", "MOMENT"),
        Argument("--json", "print JSON"),
    ),
    examples="why\nwhy web\nwhy --since monday",
)
