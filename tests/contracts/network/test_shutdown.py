"""The driver stops while its users are cancelled."""

import pytest
import trio

from engine.drivers.interfaces.drift import Ledger
from engine.drivers.linux.network.firewall.libnftables import Nftables
from engine.lib.errors import DriverError
from tests.support.network.netns import new_networking

pytestmark = [pytest.mark.root, pytest.mark.usefixtures("namespace")]


async def test_an_inspection_ends_with_the_driver() -> None:
    ledger = Ledger(recovering=True)
    for _ in range(8):  # trio runs the tasks in a random order.
        networking = new_networking()
        async with trio.open_nursery() as nursery:
            await nursery.start(networking.run)
            await networking.inspector.inspect(ledger)
            nursery.start_soon(networking.inspector.inspect, ledger)
            await trio.lowlevel.checkpoint()
            nursery.cancel_scope.cancel()


def test_a_closed_context_of_nftables_refuses_commands() -> None:
    nft = Nftables()
    nft.close()
    with pytest.raises(DriverError, match="closed"):
        nft.tables()
