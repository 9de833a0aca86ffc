"""`docker egress`: shows and changes where a container may connect to (docs/guides/egress.md)."""

from argparse import Namespace
from urllib.parse import quote

from engine.cli.plugins.client import Client, CommandError
from engine.cli.plugins.launch import SUMMARIES
from engine.cli.plugins.plugin import Argument, Command, container_names


def _show(client: Client, arguments: Namespace) -> None:
    entries = client.json("GET", _path(arguments.container))["Entries"]
    if not entries:
        raise CommandError(f"{arguments.container} has no egress list of its own.")
    print(*entries, sep="\n")


def _set(client: Client, arguments: Namespace) -> None:
    client.json("PUT", _path(arguments.container), {"list": ",".join(arguments.entries)})


def _path(container: str) -> str:
    return f"/containers/{quote(container, safe='')}/egress"


_CONTAINER = Argument("container", "a name or an id", "CONTAINER", complete=container_names)
_ENTRIES = Argument("entries", "HOST:PORT, as in --security-opt egress; or none", "ENTRY", "+")
PLUGIN = Command(
    "egress",
    SUMMARIES["egress"],
    subcommands=(
        Command("show", "Print the list, one entry per line", _show, (_CONTAINER,)),
        Command("set", "Replace the list, and cut the connections that it forbids", _set, (_CONTAINER, _ENTRIES)),
    ),
    examples="egress show job\negress set job example.com:443 10.0.0.0/8:5432\negress set job none",
)
