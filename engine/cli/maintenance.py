"""Subcommands for a migration, an upgrade, a restore and a removal of the engine.

These are `migrate`, `migrate-back`, `import-docker`, `check-import`, `dry-run`, `restore`, `restore-swarm` and
`teardown`. They take the options with which the engine is started.
"""

import argparse
from collections.abc import Collection, Iterator
from pathlib import Path

import trio

from engine.aggregates.snapshot import SnapshotStatus
from engine.aggregates.swarm.membership import AddressRequest
from engine.aggregates.values.volume.folders import Folder
from engine.cli.doctor import unix_socket
from engine.cli.migration import migrate
from engine.cli.migration.docker_root import DockerRoot
from engine.cli.migration.final_check import check_import
from engine.cli.migration.importer import import_docker
from engine.cli.restore import restore
from engine.config.daemon import ConfigError, DaemonConfig
from engine.daemon import bootstrap, roots
from engine.eventlog.cluster_keys import parse_unlock_key
from engine.eventlog.salvage import salvage
from engine.lib.errors import DriverError, Rejected
from engine.lib.files import exists
from engine.lib.printable import printable, printable_lines
from engine.migrations.data_root import read_version
from engine.projections.events.feed import EventsFeed
from engine.projections.views import Views
from engine.version import ENGINE_VERSION


def run(arguments: argparse.Namespace, config: DaemonConfig) -> None:
    """Run the subcommand that the arguments name, and print its result.

    Raises:
        ConfigError: It has failed; the message is for the administrator.
    """
    if arguments.command in ("migrate", "migrate-back"):
        migrate.run(arguments, config)
    elif arguments.command == "import-docker":
        import_docker(_docker_root(arguments), unix_socket(config, arguments))
    elif arguments.command == "check-import":
        check_import(_docker_root(arguments), unix_socket(config, arguments), config)
    elif arguments.command == "restore":
        print(printable_lines("\n".join(_restore(arguments, config))))
    elif arguments.command == "restore-swarm":
        print("\n".join(map(printable, trio.run(_restore_swarm, arguments, config))))
    elif arguments.command == "teardown":
        trio.run(bootstrap.teardown, config)
    else:
        print(printable_lines("\n".join(_dry_run(bootstrap.remapped(config)[0]))))


def _docker_root(arguments: argparse.Namespace) -> DockerRoot:
    containerd = Path(arguments.containerd_root).resolve() if arguments.containerd_root else None
    return DockerRoot(Path(arguments.root).resolve(), containerd)


def _restore(arguments: argparse.Namespace, config: DaemonConfig) -> list[str]:
    """Restore the log from a backup, and return the lines to print."""
    config, id_map = bootstrap.remapped(config)

    def end_containers(container_ids: Collection[str]) -> None:
        trio.run(bootstrap.end_containers, config, container_ids)

    with roots.locked(config.data_root, config.exec_root, remapped_group=id_map.root[1] if id_map else 0):
        return list(restore(Path(arguments.backup), Path(config.data_root), end_containers, force=arguments.force))


async def _restore_swarm(arguments: argparse.Namespace, config: DaemonConfig) -> list[str]:
    """Restore a swarm from a backup, and return the lines to print."""
    addresses = AddressRequest(
        listen=arguments.listen_addr, advertise=arguments.advertise_addr, data_path=arguments.data_path_addr
    )
    unlock_key = _read_unlock_key(Path(arguments.unlock_key_file)) if arguments.unlock_key_file else b""
    async with bootstrap.unserved(config) as engine:
        try:
            return await engine.restore_swarm(Path(arguments.backup), addresses, unlock_key)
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


def _check_no_restore_on_share(views: Views) -> None:
    """Raise ConfigError for an unfinished restore that this version would refuse to continue."""
    for snapshot in views.snapshots:
        is_unfinished = snapshot.is_stuck or snapshot.status is SnapshotStatus.SWAPPING
        if is_unfinished and isinstance(snapshot.data, Folder) and (kind := bootstrap.remote_type(snapshot.volume)):
            problem = f"The restore of {snapshot.volume} is unfinished, and this version does not restore on {kind}"
            raise ConfigError(f"{problem}. Wait for it, or if it has failed, follow the advice in `docker info`.")


def _dry_run(config: DaemonConfig) -> Iterator[str]:
    root = Path(config.data_root)
    if not exists(root / "events.db"):
        yield f"Version {ENGINE_VERSION} would begin a new log in {root}."
        return
    read_version(root)
    views = Views.empty(EventsFeed())
    salvaged = salvage(root, [view for view in views.all() if view is not views.events], "")
    if salvaged.problem:
        raise ConfigError(f"Version {ENGINE_VERSION} would start read-only: {salvaged.statement}")
    is_supervisor_outdated = trio.run(bootstrap.check_supervisor, config)
    _check_no_restore_on_share(views)
    yield f"Version {ENGINE_VERSION} reads all {salvaged.position} events in {root}."
    yield ", ".join(f"{kind}: {len(getattr(views, kind))}" for kind in ("containers", "images", "networks", "volumes"))
    if running := sorted(state.name for state in views.containers if state.alive):
        verb = "It would take over" if config.live_restore else "Without live-restore, the restart would stop"
        yield f"{verb}: {', '.join(running)}"
    if unfinished := sorted(state.name for state in views.containers if state.starting or state.stop):
        yield f"It would finish starting or stopping: {', '.join(unfinished)}"
    if is_supervisor_outdated and running and config.live_restore:
        yield "Warning: the supervisor of these containers is from another build, and stays while any of them runs."
        yield "Some fixes wait for the new one. After the installation, `ishmaeld finish-upgrade` replaces it."
