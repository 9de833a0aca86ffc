"""The commands around an upgrade and a removal: `ishmaeld dry-run` (WIN-21) and `ishmaeld teardown`.

Both take the options with which the engine is started.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from pathlib import Path

import trio

from engine import bootstrap
from engine.api.http.versions import ENGINE_VERSION
from engine.config import options
from engine.config.daemon import ConfigError, DaemonConfig
from engine.eventlog.salvage import salvage
from engine.projections.events_feed import EventsFeed
from engine.projections.views import Views

ABOUT = {
    "dry-run": "Read the configuration and the whole log with this version, and say what a start would do. Changes "
    "nothing; another version may be running.",
    "teardown": "Stop all containers, and remove their networks and the supervisor from the kernel. The data stays. "
    "Stop the engine first.",
}


def run(name: str, arguments: list[str]) -> None:
    """Raises ConfigError."""
    config = options.load(parser(name, ABOUT[name]).parse_args(arguments))
    if name == "teardown":
        trio.run(bootstrap.teardown, config)
    else:
        print("\n".join(_dry_run(bootstrap.remapped(config)[0])))


def parser(name: str, about: str, operands: str = "") -> argparse.ArgumentParser:
    """Return the parser of a command that takes the engine's options, which its help does not repeat."""
    command = options.parser()
    command.usage, command.description = f"ishmaeld {name} {operands}[OPTION OF THE ENGINE]...", about
    command.epilog, command.formatter_class = None, argparse.HelpFormatter
    for action in command._actions:
        action.help = argparse.SUPPRESS
    return command


def _dry_run(config: DaemonConfig) -> Iterator[str]:
    root = Path(config.data_root)
    if not (root / "events.db").exists():
        yield f"Version {ENGINE_VERSION} would begin a new log in {root}."
        return
    views = Views.empty(EventsFeed())
    found = salvage(root, [view for view in views.all() if view is not views.events], "")
    if found.problem:
        raise ConfigError(f"Version {ENGINE_VERSION} would start read-only: {found.statement}")
    yield f"Version {ENGINE_VERSION} reads all {found.position} events in {root}."
    yield ", ".join(f"{kind}: {len(getattr(views, kind))}" for kind in ("containers", "images", "networks", "volumes"))
    if running := sorted(state.name for state in views.containers if state.alive):
        verb = "It would take over" if config.live_restore else "Without live-restore, the restart would stop"
        yield f"{verb}: {', '.join(running)}"
    if unfinished := sorted(state.name for state in views.containers if state.starting or state.stop):
        yield f"It would complete what has begun for: {', '.join(unfinished)}"
