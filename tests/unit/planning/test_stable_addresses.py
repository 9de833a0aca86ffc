"""Which address a container gets after restarts and replacements."""

import pytest
from msgspec.structs import replace

from engine.aggregates.container.lifecycle import Status
from engine.aggregates.container.state import ContainerState
from engine.aggregates.decider import Command
from engine.aggregates.network import network
from engine.aggregates.values.container import compose
from engine.aggregates.values.container.config import ContainerConfig
from engine.aggregates.values.network.endpoints import EndpointConfig, NetworkAttachment
from engine.aggregates.values.network.subnet import Pool
from engine.planning import transactions
from tests.support.aggregates.networks import ID, READY, create

ATTACHMENT = NetworkAttachment(name="front", network_id=ID)


class Host:
    """One network with the addresses 2 to 6, and containers by name."""

    def __init__(self, subnet: str = "10.0.0.0/29", gateway: str = "10.0.0.1") -> None:
        self.network = network.initial(ID)
        self.containers: dict[str, ContainerState] = {}
        self._created = 0
        self._execute(create(Pool(subnet=subnet, gateway=gateway)))
        self._execute(READY)

    def _execute(self, command: Command) -> None:
        for event in network.decide(self.network, command):
            self.network = network.evolve(self.network, event)

    def create(self, name: str, service: str = "", number: int = 1) -> None:
        self._created += 1
        labels = {
            compose.PROJECT_LABEL: "shop",
            compose.SERVICE_LABEL: service,
            compose.NUMBER_LABEL: str(number),
            compose.CONFIG_HASH_LABEL: "hash",
        }
        config = ContainerConfig(labels=labels if service else None)
        self.containers[name] = ContainerState(
            container_id=f"{self._created:064x}", status=Status.CREATED, name=name, config=config
        )

    def start(self, name: str, mac_address: str = "") -> int:
        """Return the last digit of the container's address."""
        state = self.containers[name]
        seed = self._created.to_bytes(6, "little")
        attachment = replace(ATTACHMENT, config=EndpointConfig(mac_address=mac_address))
        self._execute(transactions.allocate(state, attachment, ID, state.container_id, seed, self.containers.values()))
        endpoint = self.network.endpoints[state.container_id]
        self.containers[name] = replace(state, status=Status.RUNNING, endpoints=(endpoint,))
        return int(endpoint.addresses[0][-1])

    def run(self, name: str, service: str = "", number: int = 1) -> int:
        self.create(name, service, number)
        return self.start(name)

    def stop(self, name: str) -> None:
        state = self.containers[name]
        self._execute(transactions.release(state, lambda _: self.network)[0])
        self.containers[name] = replace(state, status=Status.EXITED, endpoints=(), last_addresses=state.addresses)

    def remove(self, *names: str) -> None:
        for name in names:
            self.stop(name)
            del self.containers[name]


def test_a_new_container_gets_the_lowest_free_address() -> None:
    host = Host()
    assert [host.run(name) for name in "abc"] == [2, 3, 4]
    host.remove("b", "a")
    assert [host.run(name) for name in "def"] == [2, 3, 5]


def test_a_container_gets_the_address_of_a_removed_one_with_its_name() -> None:
    host = Host()
    assert [host.run(name) for name in "abc"] == [2, 3, 4]
    host.remove("a", "b", "c")
    assert [host.run(name) for name in "cba"] == [4, 3, 2]


def test_replicas_keep_their_addresses_while_a_service_is_added() -> None:
    host = Host()
    assert [host.run(f"old{number}", "app", number) for number in (1, 2)] == [2, 3]
    for number in (1, 2):
        host.create(f"new{number}", "app", number)
    host.remove("old1", "old2")
    assert [host.run("added", "cache"), host.start("new2"), host.start("new1")] == [4, 3, 2]


def test_the_address_of_a_stopped_container_is_allocated_last() -> None:
    host = Host()
    assert host.run("stopped") == 2
    host.stop("stopped")
    assert [host.run(name) for name in "abcde"] == [3, 4, 5, 6, 2]
    host.remove("c")
    assert host.start("stopped") == 5


def test_a_network_forgets_a_role_when_its_address_is_used_again() -> None:
    host = Host()
    for name in "abc":
        host.run(name)
        host.remove(name)
    assert host.network.vacated == {"c": ("10.0.0.2",)}


@pytest.mark.parametrize(("subnet", "gateway"), [("10.0.0.0/29", "10.0.0.1"), ("fd00::/64", "fd00::1")])
def test_an_address_keeps_its_mac_address(subnet: str, gateway: str) -> None:
    host = Host(subnet, gateway)
    mac_addresses = set()
    for name in "ab":
        host.run(name)
        mac_addresses.add(host.containers[name].endpoints[0].mac_address)
        host.remove(name)
    assert len(mac_addresses) == 1


@pytest.mark.parametrize(("subnet", "gateway"), [("10.0.0.0/29", "10.0.0.1"), ("fd00::/64", "fd00::1")])
@pytest.mark.parametrize("is_other_first", [True, False])
def test_a_copied_mac_address_is_not_shared_with_the_next_owner_of_its_ip_address(
    subnet: str, gateway: str, is_other_first: bool
) -> None:
    """Watchtower and Portainer ask for the MAC address that the old container had."""
    host = Host(subnet, gateway)
    assert host.run("app") == 2
    copied = host.containers["app"].endpoints[0].mac_address
    host.remove("app")
    assert host.run("other") == 2
    if not is_other_first:
        host.stop("other")
    host.create("app")
    assert host.start("app", copied) == 3
    if not is_other_first:
        assert host.start("other") == 2
    first, second = ("other", "app") if is_other_first else ("app", "other")
    assert host.containers[first].endpoints[0].mac_address == copied
    assert host.containers[second].endpoints[0].mac_address != copied


def test_containers_can_share_a_mac_address_that_the_user_has_chosen() -> None:
    host = Host()
    for name in "ab":
        host.create(name)
        host.start(name, "02:00:00:00:00:01")
        assert host.containers[name].endpoints[0].mac_address == "02:00:00:00:00:01"
