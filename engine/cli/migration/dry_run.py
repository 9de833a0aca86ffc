"""The dry run of a migration: the real import into a scratch engine, while Docker still runs.

The scratch engine has the configuration that the real one will have, and an empty data root. It runs in network and PID
namespaces of its own, where Docker's bridges, routes and ports do not exist, and starts no container. This module is
also its program.
"""

import contextlib
import dataclasses
import pickle
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Mapping
from pathlib import Path

import httpx
import trio
from msgspec.structs import replace

from engine.aggregates.kept import ObjectKind
from engine.aggregates.system.imports import ObjectRef
from engine.aggregates.values.network.bridge_options import BRIDGE_NAME
from engine.cli.migration.client import connect, parse_response
from engine.cli.migration.importer import Importer
from engine.cli.migration.records import BUILT_IN_NETWORKS, DockerObject, network_body
from engine.cli.migration.source import DockerObjects
from engine.config.daemon import ConfigError, DaemonConfig
from engine.daemon import bootstrap
from engine.drivers.linux.network.netlink import links, transport
from engine.lib.errors import first_of
from engine.lib.removal import remove_path

_NAMESPACES = ("unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc")
_TURNED_OFF = (
    "authorization_plugins", "authorization_rules", "disk", "metrics_addr", "nri_opts", "sockets", "tls", "webhooks"
)  # fmt: skip
"""Settings with which an engine would reach others, or would not answer its only client."""
_POLL_S = 0.1


async def try_import(
    source: DockerObjects, config: DaemonConfig, ishmael: httpx.AsyncClient, failed: Mapping[ObjectRef, str]
) -> Importer:
    """Return the importer after its dry run, with its failures, warnings and notes.

    Args:
        source: Docker's objects.
        config: The configuration after the migration.
        ishmael: The real engine, which is only read.
        failed: The objects that are already known to fail, with the reasons.

    Raises:
        ConfigError: The configuration does not work, or a network of the real engine could not stay.
    """
    staying = outlasting_stop(source)
    async with _scratch_engine(config, _parent_interfaces(source)) as scratch:
        importer = Importer(dataclasses.replace(source, objects=staying), scratch, is_dry_run=True)
        importer.failed.update(failed)
        for docker_object in staying:
            if docker_object.ref not in failed:
                await importer.add(docker_object)
        # The scratch engine lacks an administrator's bridge, from which both real engines take the same addresses.
        if config.bridge != (source.default_network.get("Options") or {}).get(BRIDGE_NAME):
            await importer.compare_default_network()
        for network in (await ishmael.get("/networks?filters={%22driver%22:[%22bridge%22]}")).raise_for_status().json():
            if network["Name"] not in BUILT_IN_NETWORKS[:3] and not network["ConfigFrom"]["Network"]:
                try:
                    parse_response(await scratch.post("/networks/create", json=network | {"Scope": ""}))
                except ValueError as error:
                    message = f"Ishmael's own network {network['Name']} cannot stay beside those of Docker: {error}"
                    raise ConfigError(message) from error
    return importer


def outlasting_stop(source: DockerObjects) -> list[DockerObject]:
    """Return the objects without the containers that run with --rm."""
    return [docker_object for docker_object in source.objects if not _is_deleted_by_stop(docker_object.record)]


def _is_deleted_by_stop(record: dict[str, dict[str, bool]]) -> bool:
    return "HostConfig" in record and record["HostConfig"]["AutoRemove"] and record["State"]["Running"]


def _parent_interfaces(source: DockerObjects) -> set[str]:
    """Return the host's interfaces that macvlan and ipvlan networks need. The parent `eth0.10` needs `eth0`."""
    networks = (docker_object.record for docker_object in source.objects if docker_object.kind is ObjectKind.NETWORK)
    parents = {(network_body(record).get("Options") or {}).get("parent", "") for record in networks}
    parents |= {name.rpartition(".")[0] for name in parents}
    return parents.intersection(name for _, name in socket.if_nameindex())


@contextlib.asynccontextmanager
async def _scratch_engine(config: DaemonConfig, parents: set[str]) -> AsyncIterator[httpx.AsyncClient]:
    folder = Path(config.data_root, "dry-run")
    remove_path(folder)  # of a dry run that was killed
    await trio.Path(folder).mkdir()
    config = replace(
        config,
        **{name: getattr(DaemonConfig(), name) for name in _TURNED_OFF},
        hosts=(f"unix://{folder}/socket",),
        data_root=f"{folder}/data",
        exec_root=f"{folder}/exec",
        bridge=config.bridge and "none",
        iptables=False,  # firewalld is not in a namespace.
        plugin_dirs=(),
    )
    with (folder / "log").open("w") as log:
        command = [*_NAMESPACES, sys.executable, "-P", "-m", __name__]
        process = await trio.lowlevel.open_process(
            command, stdin=subprocess.PIPE, stdout=log, stderr=log, start_new_session=True
        )
    assert process.stdin is not None, "PIPE was requested"
    try:
        await process.stdin.send_all(pickle.dumps((config, parents)))
        async with connect(f"{folder}/socket") as client:
            while not await _answers(client):
                if process.poll() is not None:
                    reason = (folder / "log").read_text().strip().rpartition("\n")[2]
                    raise ConfigError(f"the engine would not start after the migration: {reason}")
                await trio.sleep(_POLL_S)
            yield client
    finally:
        with trio.CancelScope(shield=True):
            await process.stdin.aclose()
            await process.wait()
        remove_path(folder)


async def _answers(client: httpx.AsyncClient) -> bool:
    with contextlib.suppress(httpx.TransportError):
        return (await client.get("/_ping")).is_success
    return False


async def _serve(config: DaemonConfig) -> None:
    """Run until standard input is closed, so never longer than the command."""

    async def until_input_ends() -> None:
        await trio.lowlevel.wait_readable(sys.stdin)
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(until_input_ends)
        await bootstrap.run(config, lambda: config)


def _main() -> None:
    config, parents = pickle.load(sys.stdin.buffer)  # noqa: S301 - from the parent process
    with transport.open_socket(transport.ROUTE) as route:
        present = {link.name for link in links.all_links(route)}
        for name in parents - present:
            transport.transact(route, [links.new_bridge(name)])
    try:
        trio.run(_serve, config)
    except ExceptionGroup as errors:
        sys.exit(str(first_of(errors)))


if __name__ == "__main__":
    _main()
