"""Changes of several aggregates: either all of them happen, or none."""

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from engine.aggregates.container import commands as c
from engine.aggregates.container.lifecycle import Status
from engine.aggregates.network.network import NetworkState
from engine.aggregates.values.container.config import ContainerConfig, EndpointConfig, EndpointIPAMConfig
from engine.aggregates.values.container.mounts import MountPoint
from engine.aggregates.values.network.bridge_options import HOST_BINDING
from engine.aggregates.values.network.endpoints import NetworkAttachment
from engine.lib.errors import Reason, Rejected
from engine.planning import transactions
from tests.support.models.world import CONTAINERS, IMAGES, NETWORKS, TAG, World, histories, steps

WEB, DB, _ = CONTAINERS
FRONT = NETWORKS["front"]


def world(*, published: bool = False) -> World:
    """Return a host with one container named web."""
    host = World()
    assert host.create(WEB, "web", published=published, auto_remove=False, always=False)
    return host


def refused(host: World, *commands) -> Rejected:
    """Check that the commands are refused and changed nothing."""
    before = len(host.memory.log)
    with pytest.raises(Rejected) as caught:
        host.memory.execute(*commands)
    assert len(host.memory.log) == before
    host.check()
    return caught.value


def test_creating_a_container_claims_its_name_and_references_its_volumes() -> None:
    host = world()
    host.check()
    assert host.memory.state("name", "container/web").owner == WEB
    assert host.memory.state("volume", "data").references == {WEB}


def test_a_name_conflict_leaves_no_container_and_no_volume_reference() -> None:
    host = world()
    assert not host.create(DB, "web", published=False, auto_remove=False, always=False)
    assert host.container(DB).status is Status.ABSENT
    assert host.memory.state("volume", "data").references == {WEB}


def test_a_missing_image_leaves_the_name_free() -> None:
    host = World()
    assert host.remove_image(IMAGES[0])
    assert not host.create(WEB, "web", published=False, auto_remove=False, always=False)
    assert host.memory.state("name", "container/web").owner == ""


def test_a_volume_mounted_twice_is_referenced_once() -> None:
    mounts = [MountPoint(type="volume", destination=f"/{n}", name="data") for n in "ab"]
    assert transactions.volume_names([*mounts, MountPoint(type="bind", destination="/c", source="/c")]) == ("data",)


def test_a_start_takes_an_address_on_every_network_and_every_port() -> None:
    host = world(published=True)
    assert host.start(WEB)
    host.check()
    addresses = [
        host.memory.state("network", network_id).endpoints[WEB].ipv4_address for network_id in NETWORKS.values()
    ]
    assert addresses == ["172.18.0.2", "172.19.0.2"]
    reserved = host.memory.state("ports", "host").held[WEB]
    assert [(port.host_ip, port.host_port, port.container_port) for port in reserved] == [
        ("0.0.0.0", 40000, 80),
        ("::", 40000, 80),
        ("0.0.0.0", 8081, 81),
        ("::", 8081, 81),
    ]


def test_a_port_that_is_taken_leaves_no_intent_and_no_address() -> None:
    host = world(published=True)
    assert host.start(WEB)
    assert host.create(DB, "db", published=True, auto_remove=False, always=False)
    error = refused(host, *host.start_commands(DB))
    assert error.message.endswith("networking: Bind for 0.0.0.0:8081 failed: port is already allocated")
    assert host.container(DB).status is Status.CREATED


def test_a_start_on_a_network_that_is_gone_is_refused() -> None:
    host = world()
    state = replace(host.container(WEB), networks=(NetworkAttachment(name="lost"),))
    with pytest.raises(Rejected, match="network lost not found") as caught:
        transactions.start(
            state,
            c.StartContainer(container_id=WEB, at=1),
            find_network=host.find_network,
            endpoint_ids=host.random_hex,
            seed=bytes,
            ephemeral=transactions.EphemeralRange(),
            containers=(),
        )
    assert caught.value.reason is Reason.NOT_FOUND


def test_ports_are_published_only_on_the_address_that_the_network_names() -> None:
    host = world(published=True)

    def find_network(reference: str) -> NetworkState:
        network = host.find_network(reference)
        return replace(network, settings=replace(network.settings, options={HOST_BINDING: "127.0.0.1"}))

    commands = transactions.start(
        host.container(WEB),
        c.StartContainer(container_id=WEB, at=1),
        find_network=find_network,
        endpoint_ids=host.random_hex,
        seed=bytes,
        ephemeral=transactions.EphemeralRange(),
        containers=(),
    )
    host.memory.execute(*commands)
    assert {port.host_ip for port in host.memory.state("ports", "host").held[WEB]} == {"127.0.0.1"}


def test_a_container_without_a_bridge_publishes_nothing() -> None:
    host = world(published=True)
    state = replace(host.container(WEB), networks=())
    commands = transactions.start(
        state,
        c.StartContainer(container_id=WEB, at=1),
        find_network=host.find_network,
        endpoint_ids=host.random_hex,
        seed=bytes,
        ephemeral=transactions.EphemeralRange(),
        containers=(),
    )
    assert commands == (c.StartContainer(container_id=WEB, at=1),)


def test_a_second_start_changes_nothing_at_all() -> None:
    host = world(published=True)
    assert host.start(WEB)
    assert refused(host, *host.start_commands(WEB)).reason is Reason.NOT_MODIFIED


@pytest.mark.parametrize("end", ["exited", "start failed"])
def test_an_exit_releases_every_address_and_port(end: str) -> None:
    host = world(published=True)
    assert host.start(WEB)
    if end == "exited":
        assert host.started(WEB)
        assert host.exited(WEB)
    else:
        assert host.start_failed(WEB)
    host.check()
    assert host.memory.state("ports", "host").held == {}


def test_an_exit_releases_the_address_of_a_pending_connect() -> None:
    attachment = NetworkAttachment(name="late", network_id="d3" * 32)
    state = replace(world().container(WEB), connecting=(attachment,))
    assert "d3" * 32 in transactions.occupied_networks(state, lambda reference: None)


def test_an_exit_releases_an_address_on_a_network_created_after_the_container() -> None:
    """Such a container knows its network only by name."""
    host = world()
    state = replace(host.container(WEB), networks=(NetworkAttachment(name="front"),))
    assert transactions.occupied_networks(state, host.find_network) == (NETWORKS["front"],)


def test_a_removal_releases_the_name_and_the_volume() -> None:
    host = world()
    assert host.remove(WEB, force=False)
    assert host.removed(WEB)
    assert host.memory.state("name", "container/web").owner == ""
    assert host.memory.state("volume", "data").references == frozenset()
    assert host.create(DB, "web", published=False, auto_remove=False, always=False)


def test_a_rename_frees_the_old_name() -> None:
    host = world()
    assert host.rename(WEB, "db")
    host.check()
    assert host.memory.state("name", "container/web").owner == ""


def test_a_rename_to_a_taken_name_keeps_the_old_name() -> None:
    host = world()
    assert host.create(DB, "db", published=False, auto_remove=False, always=False)
    error = refused(host, *transactions.rename(host.container(WEB), "db"))
    assert error.message.startswith('Conflict. The container name "/db" is already in use by container')
    assert host.container(WEB).name == "web"


def test_a_tag_moves_to_the_image_that_got_it_last() -> None:
    host = World()
    host.add_image(IMAGES[1])
    assert host.tag(IMAGES[0])
    assert host.tag(IMAGES[1])
    host.check()
    assert [host.images().names_of(image_id).tags for image_id in IMAGES[:2]] == [(), (TAG,)]


def test_a_tag_taken_away_leaves_the_name_free() -> None:
    host = World()
    assert host.tag(IMAGES[0])
    assert host.untag(IMAGES[0])
    host.check()
    assert host.images().named(TAG) is None


def test_a_container_answers_to_its_name_its_aliases_its_short_id_and_its_hostname() -> None:
    state = replace(world().container(WEB), config=ContainerConfig(hostname="box", mac_address="02:00:00:00:00:01"))
    config = EndpointConfig(aliases=("www", "web"), ipam_config=EndpointIPAMConfig(ipv4_address="172.18.0.5"))
    command = transactions.allocate(
        state, NetworkAttachment(name="front", config=config), FRONT, "e1" * 32, b"seed", ()
    )
    assert command.dns_names == ("web", "www", WEB[:12], "box")
    assert (command.address, command.ipv6_address, command.mac_address) == ("172.18.0.5", "", "02:00:00:00:00:01")


@pytest.mark.slow
@settings(max_examples=120, suppress_health_check=list(HealthCheck))
@given(data=st.data())
def test_stopped_and_removed_containers_hold_no_resources_after_any_history(data: st.DataObject) -> None:
    host = World()
    choices = steps(host)
    for name in data.draw(histories(choices)):
        choices[name](data.draw)
        host.check()
