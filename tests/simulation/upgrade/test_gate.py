"""During an upgrade, only requests with its token change the project."""

from typing import Any

import pytest
import trio

from engine.api.upgrade_gate import TOKEN_HEADER
from tests.simulation.lives import IMAGE
from tests.simulation.upgrade.compose import NETWORK, ComposeError
from tests.simulation.upgrade.shop import BAD, GOOD, JOB, ORDERS, Shop

OF_SHOP = {"com.docker.compose.project": "shop", "com.docker.compose.config-hash": "1"}
VERBS = ("start", "stop", "restart", "pause", "unpause", "rename?name=other")
REFUSED = [
    *((f"POST /containers/shop-wiki-1/{verb}", None) for verb in VERBS),
    ("POST /containers/shop-wiki-1/update", {"CpuShares": 100}),
    ("DELETE /containers/shop-wiki-1?force=1", None),
    ("POST /containers/create", {"Image": IMAGE, "Labels": OF_SHOP}),
    ("POST /containers/create", {"image": IMAGE, "labels": OF_SHOP}),
    ("POST /networks/create", {"Name": "shop_back", "Labels": OF_SHOP}),
    (f"POST /networks/{NETWORK}/disconnect", {"Container": "shop-wiki-1"}),
    ("POST /networks/bridge/connect", {"Container": "shop-wiki-1"}),
    (f"DELETE /networks/{NETWORK}", None),
    ("POST /upgrades/shop/run", {}),
    ("DELETE /upgrades/shop", None),
    ("POST /undo/restore?replace=1&name=shop", None),
]
ADMITTED = [
    ("GET /containers/shop-wiki-1/json", None),
    ("POST /containers/shop-wiki-1/exec", {"Cmd": JOB.words}),
    ("POST /containers/shop-wiki-1/kill?signal=HUP", None),
    ("POST /containers/create?name=other", {"Image": IMAGE}),
    ("POST /containers/other/start", None),
    (f"POST /networks/{NETWORK}/connect", {"Container": "other"}),
]


def test_other_clients_are_refused_with_the_way_out(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        async with shop.upgrading(GOOD, "checking") as result:
            for request, body in REFUSED:
                answer = await shop.world.ask(*request.split(), body)
                assert answer.status == 409 and "docker rollback shop" in answer.json["message"], (request, answer)
            for request, body in ADMITTED:
                assert (await shop.world.ask(*request.split(), body)).status < 300, request
        assert result.exit_code == 0
        await shop.stop("wiki")

    tell(story)


def test_the_token_of_an_upgrade_that_has_ended_is_refused(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        async with shop.upgrading(BAD, "rolling back"):
            with pytest.raises(ComposeError, match="has ended"):
                await shop.up(BAD, token=shop.token)
        stale = {TOKEN_HEADER: shop.token}
        assert (await shop.world.lives.ask("POST", "/containers/shop-app-1/stop", None, stale)).status == 409
        async with shop.upgrading(GOOD, "checking"):
            assert (await shop.world.lives.ask("POST", "/containers/shop-app-1/stop", None, stale)).status == 409

    tell(story)


def test_prunes_skip_the_project_until_the_upgrade_has_ended(tell: Any) -> None:
    async def prune(shop: Shop) -> None:
        while True:
            for kind in ("containers", "networks", "volumes", "images"):
                if await shop.history():
                    await shop.world.ask("POST", f"/{kind}/prune", status=200)
            await trio.sleep(0.2)

    async def story(shop: Shop) -> None:
        before = await shop.ps()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(prune, shop)
            result = await shop.upgrade(BAD)
            nursery.cancel_scope.cancel()
        assert (result.exit_code, await shop.ps(), shop.running()) == (3, before, (1, ORDERS))

    tell(story)
