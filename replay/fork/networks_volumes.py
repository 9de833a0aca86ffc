"""Commands for networks and volumes, with the docker CLI's syntax."""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from ipaddress import ip_interface, ip_network

from msgspec.structs import replace

from engine.aggregates.container import commands as c
from engine.aggregates.network.network import CreateNetwork, RemoveNetwork
from engine.aggregates.system.names import NameKind, ReserveName
from engine.aggregates.values.ids import NetworkID, VolumeName
from engine.aggregates.values.network.endpoints import NetworkAttachment
from engine.aggregates.volume import CreateVolume, RemoveVolume
from engine.config.daemon import DaemonConfig
from engine.errors import Reason, Rejected
from engine.planning.network.create import NetworkPlanner
from engine.planning.network.ipam import check_connect
from engine.planning.network.requests import CreateNetworkBody, IPAMBody, IPAMConfigBody
from engine.planning.volume import check_name
from replay.fork import options
from replay.fork.command_context import Scene, Transaction
from replay.fork.options import Commands, Parser, WhatIfError


def add(commands: Commands) -> None:
    network = _group(commands, "network")
    connect = options.verb(network, "connect", _connect, "network", "name")
    for option in ("--ip", "--ip6"):
        connect.add_argument(option, default="")
    for option in ("--alias", "--link"):
        connect.add_argument(option, action="append", default=[])
    options.verb(network, "disconnect", _disconnect, "network", "name")
    options.verb(network, "rm", _remove_network, "names")
    create = options.verb(network, "create", _create_network, "name")
    create.add_argument("-d", "--driver", default="bridge")
    for option in ("--subnet", "--gateway", "--ip-range", "--label", "-o --opt"):
        create.add_argument(*option.split(), action="append", default=[])
    for flag in ("--internal", "--ipv6", "--attachable"):
        create.add_argument(flag, action="store_true")
    volume = _group(commands, "volume")
    options.verb(volume, "create", _create_volume, "name")
    options.verb(volume, "rm", _remove_volume, "names")


def _group(commands: Commands, name: str) -> Commands:
    parser: Parser = commands.add_parser(name)
    return parser.add_subparsers(required=True, metavar="COMMAND", parser_class=Parser)


def _connect(asked: argparse.Namespace, scene: Scene) -> Iterator[Transaction]:
    network = scene.network(asked.network)
    config = options.endpoint(asked.ip, asked.ip6, asked.alias, asked.link)
    check_connect(network, config)
    request = NetworkAttachment(name=network.settings.name, network_id=network.network_id, config=config)
    yield (c.ConnectContainer(container_id=scene.container(asked.name).container_id, at=scene.at, attachment=request),)


def _disconnect(asked: argparse.Namespace, scene: Scene) -> Iterator[Transaction]:
    network = scene.network(asked.network)
    of, name = scene.container(asked.name).container_id, network.settings.name
    yield (c.DisconnectContainer(container_id=of, at=scene.at, network_id=network.network_id, name=name),)


def _remove_network(asked: argparse.Namespace, scene: Scene) -> Iterator[Transaction]:
    yield (RemoveNetwork(network_id=scene.network(asked.name).network_id, at=scene.at),)


def _create_network(asked: argparse.Namespace, scene: Scene) -> Iterator[Transaction]:
    """Without a subnet, the next free one of the default pools is used. The host's other routes, and pools in
    daemon.json, are not in the log."""
    if asked.ipv6 and not any(":" in subnet for subnet in asked.subnet):
        words = "--ipv6 without an IPv6 subnet takes one of the host's own, which is not in the log: give a --subnet"
        raise Rejected(Reason.INVALID, words)
    planning = NetworkPlanner(
        scene.branch.views().networks, DaemonConfig(), host_routes=(), host_id="", decrypt=lambda _: None
    )
    body = CreateNetworkBody(
        name=asked.name,
        driver=asked.driver,
        internal=asked.internal,
        attachable=asked.attachable,
        enable_ipv6=asked.ipv6 or None,
        ipam=IPAMBody(config=_subnets(asked)),
        options=options.mapping(asked.opt),
        labels=options.mapping(asked.label),
    )
    planning.check(body)
    settings = planning.settings(body)
    network_id = NetworkID(scene.hex_id())
    yield (
        ReserveName(kind=NameKind.NETWORK, name=settings.name, owner=network_id),
        CreateNetwork(network_id=network_id, at=scene.at, settings=settings),
    )


def _subnets(asked: argparse.Namespace) -> tuple[IPAMConfigBody, ...]:
    """Return the subnets, each with its range and gateway. Raises WhatIfError. Source: docker/cli
    cli/command/network/create.go createIPAMConfig."""
    if len(asked.subnet) < max(len(asked.ip_range), len(asked.gateway)):
        raise WhatIfError("every ip-range or gateway must have a corresponding subnet")
    subnets = {subnet: IPAMConfigBody(subnet=subnet) for subnet in asked.subnet}
    for given, field, what in ((asked.ip_range, "ip_range", "range"), (asked.gateway, "gateway", "gateway")):
        for text in given:
            subnet = next((subnet for subnet in subnets if _lies_in(text, subnet)), None)
            if subnet is None:
                raise WhatIfError(f"no matching subnet for {what} {text}")
            subnets[subnet] = replace(subnets[subnet], **{field: text})
    return tuple(subnets.values())


def _lies_in(text: str, subnet: str) -> bool:
    try:
        return ip_interface(text).ip in ip_network(subnet, strict=False)
    except ValueError as error:
        raise WhatIfError(str(error)) from error


def _create_volume(asked: argparse.Namespace, scene: Scene) -> Iterator[Transaction]:
    check_name(asked.name)
    name = VolumeName(asked.name)
    yield (CreateVolume(name=name, at=scene.at, driver="local", options={}, labels={}, anonymous=False),)


def _remove_volume(asked: argparse.Namespace, scene: Scene) -> Iterator[Transaction]:
    scene.branch.engine_state.find(asked.name, ("volume",))
    yield (RemoveVolume(name=VolumeName(asked.name), at=scene.at),)
