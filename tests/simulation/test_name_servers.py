"""Running containers follow the host's name servers, in virtual time."""

import socket
from pathlib import Path
from typing import Any, cast

import pytest
import trio

from engine.aggregates.container.events import ContainerDnsUpdated
from tests.simulation.checkers import history
from tests.support.stories.engine import World, play

OLD, NEW = "192.0.2.53", "10.8.0.1"


async def run(world: World, name: str, **host: Any) -> dict[str, str]:
    """Start a container, and return its files."""
    await world.create(name, **host)
    await world.ask("POST", f"/containers/{name}/start", status=204)
    return world.machine.folders[world.state(name).container_id]


async def change(world: World, text: str = f"nameserver {NEW}\n", path: str = "/etc/resolv.conf") -> None:
    world.machine.write_file(path, text)
    await trio.sleep(1)


def upstreams(world: World, name: str) -> tuple[str, ...]:
    assert world.lives.engine is not None
    resolver = cast(Any, world.lives.engine._drivers.resolver)
    return tuple(resolver.upstreams[world.state(name).container_id])


def updates(world: World, name: str) -> list[ContainerDnsUpdated]:
    events = (row.event for row in history(world.lives.disk / "events.db") if row.key == world.state(name).container_id)
    return [event for event in events if isinstance(event, ContainerDnsUpdated)]


def test_containers_follow_unless_they_have_their_own_servers_or_reach_none(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        await world.ask("POST", "/networks/create", {"Name": "front"}, status=201)
        await world.ask("POST", "/networks/create", {"Name": "inner", "Internal": True}, status=201)
        plain = await run(world, "plain", DnsSearch=["own.example"])
        on_host = await run(world, "on-host", NetworkMode="host")
        await run(world, "served", NetworkMode="front")
        await run(world, "chosen", NetworkMode="front", Dns=["9.9.9.9"])
        await run(world, "inner", NetworkMode="inner")
        await change(world, f"nameserver {NEW}\nsearch vpn.example\n")
        assert f"nameserver {NEW}\nsearch own.example\n" in plain["resolv.conf"]
        assert f"nameserver {NEW}\nsearch vpn.example\n" in on_host["resolv.conf"]
        assert [upstreams(world, name) for name in ("served", "chosen", "inner")] == [(NEW,), ("9.9.9.9",), ()]
        assert updates(world, "plain") == updates(world, "served") == [ContainerDnsUpdated(nameservers=(NEW,))]
        assert updates(world, "chosen") == updates(world, "inner") == []

    play(tmp_path, story)


def test_a_file_that_was_edited_stays_also_after_a_connect(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        await world.ask("POST", "/networks/create", {"Name": "front"}, status=201)
        files = await run(world, "web", NetworkMode="front")
        edited = files["resolv.conf"] = files["resolv.conf"].replace("ndots:0", "ndots:2")
        await change(world)
        assert upstreams(world, "web") == (NEW,)
        await world.ask("POST", "/networks/bridge/connect", {"Container": "web"}, status=200)
        world.lives.die()
        await trio.sleep(30)
        assert files["resolv.conf"] == edited
        assert updates(world, "web") == [ContainerDnsUpdated(nameservers=(NEW,), has_own_file=True)]

    play(tmp_path, story)


def test_the_servers_behind_systemd_resolved_are_followed_and_kept_while_there_are_none(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        files = await run(world, "web")
        await change(world, "")
        await change(world, "nameserver 127.0.0.53\n")
        assert f"nameserver {OLD}" in files["resolv.conf"]
        await change(world, path="/run/systemd/resolve/resolv.conf")
        assert f"nameserver {NEW}" in files["resolv.conf"]
        assert "# Based on host file: '/run/systemd/resolve/resolv.conf'" in files["resolv.conf"]

    play(tmp_path, story)


def dns_server(network: str) -> dict[str, Any]:
    return {"NetworkMode": network, "PortBindings": {"53/udp": [{"HostPort": "53"}]}}


@pytest.mark.slow
@pytest.mark.parametrize("own_address", ["loopback", "host", "container"])
def test_a_dns_container_is_not_sent_to_itself_also_by_the_next_engine(tmp_path: Path, own_address: str) -> None:
    async def story(world: World) -> None:
        await world.ask("POST", "/networks/create", {"Name": "front"}, status=201)
        await run(world, "dnsmasq", **dns_server("front"))
        await run(world, "web", NetworkMode="front")
        container_address = world.state("dnsmasq").endpoints[0].ipv4_address
        address = {"loopback": "127.0.0.1", "host": world.machine.address, "container": container_address}[own_address]
        await change(world, f"nameserver {address}\n")
        assert (upstreams(world, "dnsmasq"), upstreams(world, "web")) == ((OLD,), (address,))
        world.lives.die()
        await trio.sleep(30)
        assert upstreams(world, "dnsmasq") == (OLD,)
        assert updates(world, "dnsmasq") == [ContainerDnsUpdated(nameservers=(OLD,), is_fallback=True)]
        await change(world, f"nameserver {address}\nnameserver {NEW}\n")
        assert upstreams(world, "dnsmasq") == (NEW,)
        await change(world, f"nameserver {address}\n")
        await world.ask("POST", "/containers/dnsmasq/restart", status=204)
        assert upstreams(world, "dnsmasq") == (address,), "as in dockerd"

    play(tmp_path, story)


def test_a_change_during_a_start_is_not_missed(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        await world.create("web")
        go_on = world.hold("write folder", after=True)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(world.ask, "POST", "/containers/web/start")
            await trio.sleep(1)
            await change(world)
            go_on.set()
        await world.wait_until_settled()
        assert len(updates(world, "web")) == 1

    play(tmp_path, story)


@pytest.mark.slow
@pytest.mark.parametrize("edits_before", [0, 1])
def test_the_next_engine_completes_an_interrupted_rewrite(tmp_path: Path, edits_before: int) -> None:
    async def story(world: World) -> None:
        files = await run(world, "web")
        world.hold("edit file", after=True, calls_before=edits_before)
        await change(world)
        world.lives.die()
        await trio.sleep(30)
        assert f"nameserver {NEW}" in files["resolv.conf"]
        assert updates(world, "web") == [ContainerDnsUpdated(nameservers=(NEW,))]

    play(tmp_path, story)


def test_a_container_on_the_hosts_network_has_the_hosts_name(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        assert (await run(world, "on-host", NetworkMode="host"))["hostname"] == f"{socket.gethostname()}\n"
        assert (await run(world, "web"))["hostname"] == f"{world.state('web').container_id[:12]}\n"

    play(tmp_path, story)
