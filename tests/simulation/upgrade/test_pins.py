"""The engine seldom lists the tags of a pinned image, and says if it cannot get the whole list."""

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
FOUND = "app is pinned to 1.2.3; 1.4.0 and 2.0.1 are available"
UNREAD = "the registry's list of its tags could not be read completely."


@pytest.fixture(autouse=True)
def registry(monkeypatch: pytest.MonkeyPatch) -> None:
    async def digest(*_: object) -> str:
        return "sha256:" + "a" * 64

    monkeypatch.setattr(pins, "LISTING_INTERVAL_NS", INTERVAL_S * SECOND_NS)
    monkeypatch.setattr(RegistryQueries, "digest", digest)


async def check(shop: Shop) -> list[str]:
    if not await shop.containers():
        await shop.add_image("app", "1")
        await shop.install({"app": Service(image="app")})
    request = {"Services": {"app": {"Image": IMAGE, "Refreshed": [IMAGE]}}}
    preview = await shop.world.ask("POST", "/upgrades/shop/plan?ask=1", request, status=200)
    assert preview.json["FailedPulls"] == {}
    return (await shop.world.ask("GET", "/updates")).json[0]["Pinned"]


@pytest.mark.parametrize("trouble", ["refused", "endless"])
def test_a_list_that_fails_keeps_what_is_known(tell: Any, monkeypatch: pytest.MonkeyPatch, trouble: str) -> None:
    listings = 0

    async def pages(*_: object):
        nonlocal listings
        listings += 1
        if listings == 1:
            yield ("1.4.0", *(f"1.3.{number}" for number in range(2000)), "2.0.1")
        elif trouble == "endless":
            await trio.sleep_forever()
        else:
            raise DriverError("list tags", "denied")

    async def story(shop: Shop) -> None:
        for pause_s, expected_listings in ((0, 1), (0, 1), (INTERVAL_S, 2), (0, 2)):
            await trio.sleep(pause_s)
            told = await check(shop)
            assert (told, listings) == ([f"{FOUND}." if listings == 1 else f"{FOUND}; {UNREAD}"], expected_listings)

    monkeypatch.setattr(RegistryQueries, "tag_pages", pages)
    tell(story, {})


def test_a_long_list_is_read_over_several_runs(tell: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    tags = ["0.9.0", "1.4.0", "2.0.1"]

    async def pages(_queries: object, _reference: object, _credentials: object, after: str):
        for tag in tags[tags.index(after) + 1 if after else 0 :]:
            await trio.sleep(40)
            yield (tag,)

    async def story(shop: Shop) -> None:
        assert await check(shop) == [f"app is pinned to 1.2.3; {UNREAD}"]
        assert await check(shop) == [f"app is pinned to 1.2.3; 1.4.0 is available; {UNREAD}"]
        assert await check(shop) == [f"{FOUND}."]

    monkeypatch.setattr(RegistryQueries, "tag_pages", pages)
    tell(story, {})


def test_a_later_build_of_the_same_version_follows() -> None:
    assert pins.newer_tags("2.3.21.1-8", ["2.3.21.1-7", "2.3.21.1-8", "2.3.21.1-9"]) == ("2.3.21.1-9",)
