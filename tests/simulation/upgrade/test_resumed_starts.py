"""The engine dies while a rollback starts the old version. The next engine also starts it by its restart policies."""

from typing import Any

import pytest
import trio

from tests.simulation.upgrade.compose import STARTED, Service, changed
from tests.simulation.upgrade.shop import CRASH, DAMAGED, ORDERS, VOLUME, Shop

MOUNTS = (f"{VOLUME}:/data",)
FILE = {
    "db": Service(mounts=MOUNTS),
    "app": Service(mounts=MOUNTS, restart="always", depends_on={"db": STARTED}),
    "sidecar": Service(restart="no", network_of="app", depends_on={"app": STARTED}),
}
BAD = changed(FILE, "app", writes=DAMAGED, behaviour=CRASH, restart="no")


@pytest.mark.slow
@pytest.mark.parametrize("reboot", [False, True])
@pytest.mark.parametrize("starting", list(FILE))
def test_a_service_that_shares_a_network_is_started_after_its_owner(tell: Any, starting: str, reboot: bool) -> None:
    async def story(shop: Shop) -> None:
        containers = shop.world.lives.engine.store.views.containers
        async with shop.upgrading(BAD, "checking") as result:
            shop.world.hold("start", calls_before=list(FILE).index(starting))
            while not any(container.starting for container in containers if starting in container.name):
                await trio.sleep(0.2)
            await shop.restart_engine(reboot=reboot)
        assert result.exit_code == 3, result.output
        assert shop.running() == (1, ORDERS) and shop.state("sidecar").alive

    tell(story, FILE)
