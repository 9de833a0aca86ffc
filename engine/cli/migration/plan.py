"""Finds out what a migration would do with Docker's objects, while Docker runs. Changes nothing."""

import dataclasses
from collections.abc import Iterable
from pathlib import Path

import httpx

from engine.aggregates.kept import ObjectKind
from engine.aggregates.system.imports import ObjectRef
from engine.aggregates.values.data_root import DataFolder
from engine.cli.migration import checks, conflicts, containers, copies, dry_run, trees, volumes
from engine.cli.migration.client import FAILURES, get, inspect, say, texts
from engine.cli.migration.places import Mounts, Places
from engine.cli.migration.source import DockerObjects
from engine.config.daemon import ConfigError, DaemonConfig
from engine.lib.files import is_directory, is_link


@dataclasses.dataclass
class Plan:
    """The result of a dry run.

    Attributes:
        outdated: Ishmael's objects that an earlier migration has left, and this one replaces.
        disks: The mount points of all sources and targets.
        failed: The reason for each object that cannot be imported.
        warnings: Sentences about what is lost or changes.
        notes: Sentences about changes that need no consent.
    """

    source: DockerObjects
    outdated: set[ObjectRef]
    disks: set[str] = dataclasses.field(default_factory=set)
    failed: dict[ObjectRef, str] = dataclasses.field(default_factory=dict)
    warnings: list[str] = dataclasses.field(default_factory=list)
    notes: list[str] = dataclasses.field(default_factory=list)


async def make_plan(
    source: DockerObjects,
    config: DaemonConfig,
    docker: httpx.AsyncClient,
    ishmael: httpx.AsyncClient,
    *,
    allows_other_disk: bool,
) -> Plan:
    """Print the table of copies, and try the import.

    Args:
        source: Docker's objects.
        config: Ishmael's configuration after the migration.
        docker: The running Docker.
        ishmael: The running Ishmael.
        allows_other_disk: Data may leave the disk that it is on.

    Raises:
        ConfigError: The migration must not begin, even with --force.
    """
    data_root = Path(config.data_root)
    plan = Plan(source, await conflicts.outdated(source, ishmael, data_root))
    planned = [*await copies.of_images(source.root, docker, data_root), *await _open_trees(plan, data_root)]
    say(*copies.table(planned))
    _check_targets(plan, planned, data_root)
    if not allows_other_disk:
        copies.check_same_disks(planned, source, data_root)
    copies.check_room(planned)
    mounts = Mounts()
    plan.disks = {str(mounts.mount_point_of(path)) for copy in planned for path in (copy.source, copy.target)}
    is_short = copies.is_short_afterwards(planned, data_root / DataFolder.CONTAINERS, config.disk.keep_free)
    if is_short and _has_rotated_logs(source):
        plan.warnings.append("the copy leaves less space than disk.keep-free asks for, so rotated logs get deleted")
    await _add_plugin_volumes(plan, config, docker, ishmael)
    tried = await dry_run.try_import(source, config, ishmael, plan.failed)
    plan.failed = tried.failed
    # If Docker's volume is damaged, the earlier copy may be the last one.
    plan.outdated -= {ref for ref in plan.failed if ref.kind is ObjectKind.VOLUME}
    plan.notes += tried.notes
    plan.notes.append(f"programs on the host that read {source.root.path}, such as backups, go on reading old files")
    in_docker = await containers.inspect_all(docker)
    plan.warnings += [
        *(f"{ref} cannot be imported, and stays behind: {reason}" for ref, reason in plan.failed.items()),
        *(f"{ref} is left in Ishmael from an earlier migration, and is removed" for ref in texts(plan.outdated)),
        *tried.warnings,
        *checks.changed_by_start(in_docker),
        *await checks.unstartable(in_docker, config),
        *await checks.binds_into(docker, source),
        *await checks.shared_files(docker, source),
    ]
    return plan


async def _open_trees(plan: Plan, data_root: Path) -> list[copies.Copy]:
    planned = []
    for docker_object in dry_run.outlasting_stop(plan.source):
        try:
            planned += await copies.of_object(plan.source, docker_object, data_root)
        except FAILURES as error:
            plan.failed[docker_object.ref] = str(error)
    return planned


def _has_rotated_logs(source: DockerObjects) -> bool:
    return any(
        len(source.root.logs(docker_object.id)) > 1
        for docker_object in source.objects
        if docker_object.kind is ObjectKind.CONTAINER
    )


def _check_targets(plan: Plan, planned: Iterable[copies.Copy], data_root: Path) -> None:
    dockers = Places(plan.source.folders)
    for target in sorted({copy.target for copy in planned}):
        if target in dockers:
            raise ConfigError(f"{target} is inside Docker's data, and would be deleted with it: choose another place")
        if is_link(target) and not is_directory(target):
            raise ConfigError(f"{target} leads to {trees.real_path(target)}, which is missing")
    for docker_object in plan.source.objects:
        if docker_object.is_plain_volume and docker_object.ref not in plan.outdated:
            trees.check_vacant(volumes.data_of(data_root, docker_object.name))


async def _add_plugin_volumes(
    plan: Plan, config: DaemonConfig, docker: httpx.AsyncClient, ishmael: httpx.AsyncClient
) -> None:
    """Name each volume of a plugin. Docker's data root has no record of those that other hosts have created."""
    listing = await get(docker, "/volumes")
    plan.warnings += (f"Docker cannot list all volumes: {line}" for line in listing["Warnings"] or ())
    plugins = {row["Name"]: row["Driver"] for row in listing["Volumes"] or () if row["Driver"] != "local"}
    plugins |= {volume.name: volume.volume_plugin for volume in plan.source.objects if volume.volume_plugin}
    for name, plugin in plugins.items():
        ref = ObjectRef.volume(name)
        is_visible = (await inspect(ishmael, ref)).get("Driver") == plugin
        if is_visible and conflicts.shares_plugin(plugin, config):
            plan.notes.append(
                f"{ref} gets another mount point and date, but is the same in both engines, through the plugin "
                f"{plugin}. Removing it in either engine deletes its data"
            )
        elif is_visible or (await ishmael.get(f"/plugins/{plugin}/json")).is_success:
            plan.warnings.append(
                f"{ref} is not copied, and each engine has its own plugin {plugin}: it keeps its files only if both "
                "plugins use the same storage"
            )
        else:
            plan.failed[ref] = f"Ishmael does not find it in a plugin {plugin}"
