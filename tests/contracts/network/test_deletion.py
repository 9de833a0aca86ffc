"""Links are deleted without waiting until the kernel has freed them."""

import errno
from collections.abc import Iterator

import pytest

from engine.drivers.linux.network.netlink import links, transport
from engine.drivers.linux.network.netlink.deletion import LinkDeletions
from tests.support.network.netns import World, link_names

pytestmark = pytest.mark.root


@pytest.fixture
def deletions(namespace: None) -> Iterator[LinkDeletions]:
    opened = LinkDeletions()
    yield opened
    opened.close()


def make_bridges(*names: str) -> None:
    with transport.open_socket(transport.ROUTE) as route:
        transport.transact(route, [links.new_bridge(name) for name in names])


def test_a_deleted_link_is_gone_when_the_deletion_returns(deletions: LinkDeletions) -> None:
    names = [f"bridge{number}" for number in range(6)]
    make_bridges(*names)
    for name in names:
        deletions.delete(name)
        assert name not in link_names()


def test_the_name_of_a_deleted_link_is_free(deletions: LinkDeletions) -> None:
    for _ in range(3):
        make_bridges("bridge")
        deletions.delete("bridge")


def test_deleting_a_missing_link_succeeds(deletions: LinkDeletions) -> None:
    deletions.delete("nothing")
    deletions.delete_at(4711)


def test_a_link_that_can_not_be_deleted_is_refused(deletions: LinkDeletions) -> None:
    with pytest.raises(OSError, match="Errno") as refused:
        deletions.delete("lo")
    assert refused.value.errno == errno.EOPNOTSUPP


async def test_networks_that_are_removed_one_after_another_leave_nothing(world: World) -> None:
    specs = [await world.network(number) for number in range(18, 26)]
    for spec in specs:
        await world.networking.networks.remove(spec)
        assert f"br-{spec.network_id[:12]}" not in link_names()
