"""Tags follow what runs, so that a plain `compose up` deploys nothing that `docker upgrade` has left out."""

from typing import Any

import pytest

from tests.simulation.upgrade.compose import Service, changed
from tests.simulation.upgrade.shop import Shop

FILE = {"app": Service(image="app")}
EXPOSED = "The new version of app was rolled back, but a plain `docker compose up` would deploy it again"


async def install(shop: Shop) -> tuple[str, str]:
    """Run one image, give its tag to another, and return both ids."""
    old = await shop.add_image("app", "1")
    await shop.install(FILE)
    return old, await shop.add_image("app", "2")


def test_a_rollback_puts_the_tag_back_and_a_retry_finds_the_image(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        old, new = await install(shop)
        async with shop.upgrading(FILE, "checking") as result:
            shop.crash("app", for_good=True)
        assert (result.exit_code, await shop.tagged("app"), EXPOSED in result.message) == (3, old, False)
        await shop.up(FILE)
        assert "was rolled back before" in (await shop.upgrade(FILE)).message
        assert shop.state("app").image_id == old

        assert (await shop.upgrade(FILE, Retry=True)).exit_code == 0
        assert (await shop.tagged("app"), shop.state("app").image_id) == (new, new)
        await shop.roll_back()
        assert await shop.tagged("app") == old

    tell(story, {})


def test_a_rollback_leaves_the_tag_for_a_project_that_is_down_and_has_run_the_new_image(tell: Any) -> None:
    async def story(shop: Shop) -> None:
        _, new = await install(shop)
        assert (await shop.upgrade(FILE)).exit_code == 0
        labels = {"com.docker.compose.project": "blog", "com.docker.compose.service": "app"}
        labels["com.docker.compose.config-hash"] = "1"
        await shop.world.ask("POST", "/containers/create?name=blog", {"Image": "app", "Labels": labels}, status=201)
        await shop.world.ask("POST", "/containers/blog/start", status=204)
        await shop.world.ask("DELETE", "/containers/blog?force=1", status=204)
        assert EXPOSED in (await shop.roll_back()).message
        assert await shop.tagged("app") == new

    tell(story, {})


@pytest.mark.parametrize("reason", ["another container", "the file"])
def test_each_message_says_if_compose_would_still_deploy_the_version(tell: Any, reason: str) -> None:
    async def story(shop: Shop) -> None:
        old, new = await install(shop)
        file = changed(FILE, "app") if reason == "the file" else FILE
        if reason == "another container":
            await shop.world.ask("POST", "/containers/create", {"Image": "app"}, status=201)
        await shop.upgrade(file)
        for result in (await shop.roll_back(), await shop.upgrade(file)):
            assert EXPOSED in result.message and "To do: nothing" not in result.message
        assert await shop.tagged("app") == (old if reason == "the file" else new)

    tell(story, {})


@pytest.mark.parametrize("remedy", ["retry", "rmi", "build of the old source"])
def test_a_built_image_that_is_not_deployed_is_set_aside(tell: Any, remedy: str) -> None:
    async def report_build(shop: Shop) -> Any:
        return (await shop.world.ask("POST", "/upgrades/shop/built", {"Images": {"app": ""}}, status=200)).json

    async def story(shop: Shop) -> None:
        old, new = await install(shop)
        built = await report_build(shop)
        assert (await shop.upgrade(FILE, Built=built, FailedPulls={"app": "denied"})).exit_code == 1
        result = await shop.upgrade(FILE)
        assert (result.exit_code, await shop.tagged("app")) == (
            1,
            old,
        ) and "untagged and not deployed" in result.message
        if remedy == "rmi":
            await shop.world.ask("DELETE", f"/images/{new}", status=200)
        elif remedy != "retry":
            await report_build(shop)
        assert (await shop.upgrade(FILE, Retry=remedy == "retry")).exit_code == 0
        assert await shop.tagged("app") == shop.state("app").image_id == (new if remedy == "retry" else old)

    tell(story, {})
