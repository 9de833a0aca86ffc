"""The commands around a move, an upgrade and a removal: `ishmaeld import-docker`, `dry-run` (WIN-21), `restore`,
`restore-swarm` and `teardown`.

They take the options with which the engine is started.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from pathlib import Path

import trio

from engine import bootstrap
from engine.cli.doctor import unix_socket
from engine.cli.migration.importer import import_docker
from engine.cli.restore import restore
from engine.config.daemon import ConfigError, DaemonConfig
from engine.daemon import roots
from engine.errors import DriverError, Rejected
from engine.eventlog.cluster_keys import parse_unlock_key
from engine.eventlog.salvage import salvage
from engine.planning.swarm.membership import AddressRequest
from engine.printable import printable
from engine.projections.events.feed import EventsFeed
from engine.projections.views import Views
from engine.version import ENGINE_VERSION


def run(given: argparse.Namespace, config: DaemonConfig) -> None:
    """Raises ConfigError."""
    if given.command == "import-docker":
        import_docker(
            Path(given.root), unix_socket(config, given), Path(given.containerd_root) if given.containerd_root else None
        )
    elif given.command == "restore":
        config, id_map = bootstrap.remapped(config)
        with roots.locked(config.data_root, config.exec_root, remapped_group=id_map.root[1] if id_map else 0):
            print("\n".join(restore(Path(given.backup), Path(config.data_root), force=given.force)))
    elif given.command == "restore-swarm":
        print("\n".join(map(printable, trio.run(_restore_swarm, given, config))))
    elif given.command == "teardown":
        trio.run(bootstrap.teardown, config)
    else:
        print("\n".join(_dry_run(bootstrap.remapped(config)[0])))


async def _restore_swarm(options: argparse.Namespace, config: DaemonConfig) -> list[str]:
    """Raises ConfigError or OSError."""
    wishes = AddressRequest(
        listen=options.listen_addr, advertise=options.advertise_addr, data_path=options.data_path_addr
    )
    unlock_key = _read_unlock_key(Path(options.unlock_key_file)) if options.unlock_key_file else b""
    async with bootstrap.unserved(config) as engine:
        try:
            return await engine.restore_swarm(Path(options.backup), wishes, unlock_key)
        except (Rejected, DriverError) as error:
            message = error.message
        except OSError as error:
            message = f"the backup cannot be copied: {error}"
    raise ConfigError(message)


def _read_unlock_key(path: Path) -> bytes:
    try:
        return parse_unlock_key(path.read_text().strip())
    except ValueError as error:
        raise ConfigError(f"{path}: {error}") from error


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
