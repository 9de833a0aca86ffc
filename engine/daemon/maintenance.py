"""The commands around a move, an upgrade and a removal: `ishmaeld import-docker`, `dry-run` (WIN-21), `restore` and
`teardown`.

They take the options with which the engine is started.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from pathlib import Path

import trio

from engine import bootstrap
from engine.api.http.versions import ENGINE_VERSION
from engine.config.daemon import ConfigError, DaemonConfig
from engine.daemon import roots
from engine.daemon.doctor import unix_socket
from engine.daemon.restore import restore
from engine.eventlog.salvage import salvage
from engine.migration.importer import import_docker
from engine.projections.events_feed import EventsFeed
from engine.projections.views import Views


def run(name: str, given: argparse.Namespace, config: DaemonConfig) -> None:
    """Raises ConfigError."""
    if name == "import-docker":
        import_docker(
            Path(given.root), unix_socket(config), Path(given.containerd_root) if given.containerd_root else None
        )
    elif name == "restore":
        config, id_map = bootstrap.remapped(config)
        with roots.held(config.data_root, config.exec_root, remapped_group=id_map.root[1] if id_map else 0):
            print("\n".join(restore(Path(given.backup), Path(config.data_root), force=given.force)))
    elif name == "teardown":
        trio.run(bootstrap.teardown, config)
    else:
        print("\n".join(_dry_run(bootstrap.remapped(config)[0])))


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
