"""The engine seldom lists the tags of a pinned image, and does without a list that it cannot get."""

from typing import Any

import pytest
import trio

from engine.lib.clock import SECOND_NS
from engine.lib.errors import DriverError
from engine.planning.upgrade import pins
from engine.reactors.image.registry_queries import RegistryQueries
from tests.simulation.upgrade.compose import Service
from tests.simulation.upgrade.shop import Shop

IMAGE = "app:1.2.3"
INTERVAL_S = 600


@pytest.mark.parametrize("trouble", ["refused", "endless"])
def test_a_list_that_fails_keeps_what_is_known(tell: Any, monkeypatch: pytest.MonkeyPatch, trouble: str) -> None:
    listings = 0

    async def digest(*_: object) -> str:
        return "sha256:" + "a" * 64

    async def tags(*_: object) -> tuple[str, ...]:
        nonlocal listings
        listings += 1
        if listings == 1:
            return ("1.4.0", *(f"1.3.{number}" for number in range(2000)), "2.0.1")
        if trouble == "endless":
            await trio.sleep_forever()
        raise DriverError("list tags", "denied")

    async def story(shop: Shop) -> None:
        await shop.add_image("app", "1")
        await shop.install({"app": Service(image="app")})
        request = {"Services": {"app": {"Image": IMAGE, "Refreshed": [IMAGE]}}}
        for pause_s, expected_listings in ((0, 1), (0, 1), (INTERVAL_S, 2), (0, 2)):
            await trio.sleep(pause_s)
            preview = await shop.world.ask("POST", "/upgrades/shop/plan?ask=1", request, status=200)
            told = (await shop.world.ask("GET", "/upgrades/shop/record")).json["Pinned"]
            assert (preview.json["Errors"], listings) == ({}, expected_listings)
            assert told == ["app is pinned to 1.2.3; 1.4.0 and 2.0.1 exist."]

    monkeypatch.setattr(pins, "LISTING_INTERVAL_NS", INTERVAL_S * SECOND_NS)
    monkeypatch.setattr(RegistryQueries, "digest", digest)
    monkeypatch.setattr(RegistryQueries, "tags", tags)
    tell(story, {})
