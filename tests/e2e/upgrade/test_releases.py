"""`docker upgrade` with a real registry: `--dry-run`, `--min-age`, and the removal of old images."""

import re
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from engine.lib.clock import SECOND_NS
from tests.support.images import ARCHITECTURE, busybox_layer, image_of
from tests.support.network.neighbour_host import standing_in
from tests.support.parts.registry_client import answer, serving
from tests.support.servers.registry import running_registry
from tests.support.upgrade.site import SERVE, Deploy, Site, service, shell

pytestmark = [pytest.mark.root, pytest.mark.slow]
MIN_AGE = ("--min-age", "3d")


class Releases:
    """A project whose two applications run release 1 from a registry with a password. A release `bad` crashes."""

    def __init__(self, site: Site, stack: ExitStack) -> None:
        self.site = site
        self.engine = site.engine
        self.stop_registry = stack.close
        self._log = site.folder / "access.log"
        self.registry = stack.enter_context(
            running_registry(site.folder / "registry", users={"ann": "secret"}, access_log=self._log)
        )
        self.engine.cli("login", "-u", "ann", "--password-stdin", self.registry.address, data="secret")
        for name, settings in site.services.items():
            del settings["pull_policy"]
            settings["image"] = self.tag(name)
            self.publish(name, "1")
        site.upgrade(0)

    def tag(self, name: str) -> str:
        return f"{self.registry.address}/{name}"

    def publish(self, name: str, release: str) -> str:
        labels = {"release": release, "of": name}
        image = image_of(busybox_layer(), Labels=labels, Env=["BAD=1"] if release == "bad" else [])
        return self.registry.push_index(name, "latest", {f"linux/{ARCHITECTURE}": image})

    def of(self, *names: str) -> list[str]:
        """Return the releases of containers or images."""
        return self.engine.out("inspect", "--format={{.Config.Labels.release}}", *names).split()

    def running(self) -> list[str]:
        return self.of("shop-app-1", "shop-vault-1")

    def local(self, name: str) -> set[str]:
        return set(self.of(*self.engine.out("images", "-aq", f"--filter=label=of={name}").split()))

    def requests(self) -> set[str]:
        """Return the method and the kind of the requests for manifests and blobs since the last call."""
        self.registry.request("GET", "/end")
        self.engine.wait_for(lambda: "/end" in self._log.read_text())
        found = re.findall(r'"(\w+) /v2/\w+/(\w+)/', self._log.read_text())
        self._log.write_text("")
        return set(map(" ".join, found))

    def skip_days(self, days: float) -> None:
        self.engine.kill()  # A running engine would distrust the jump of its clock.
        self.site.clock_offset.value += round(days * 86_400) * SECOND_NS
        self.engine.start()


@pytest.fixture
def releases(deploy: Deploy) -> Iterator[Releases]:
    script = f"env | grep -q BAD=1 && exit 1; {SERVE}"
    site = deploy({name: service(script, restart="no") for name in ("app", "vault")})
    with standing_in(site.engine.name), ExitStack() as stack:
        yield Releases(site, stack)


def test_a_dry_run_only_asks_the_registry(releases: Releases) -> None:
    site, engine = releases.site, releases.engine
    releases.requests()
    assert "An upgrade would update nothing in shop." in site.upgrade(0, "--dry-run")
    assert releases.requests() == {"HEAD manifests"}

    releases.publish("app", "bad")
    site.upgrade(3)
    assert releases.of(releases.tag("app")) == ["1"]
    engine.cli("image", "prune", "--all", "--force")
    assert "Pulling" not in site.upgrade(1) and releases.local("app") == {"1"}
    releases.publish("vault", "2")
    listings = (("images", "-a", "--digests", "--format={{.ID}} {{.Tag}} {{.Digest}}"), ("ps", "-aq"))
    before = [engine.out(*words) for words in listings]
    report = site.upgrade(1, "--dry-run")
    assert "An upgrade would update vault (new image) in shop." in report
    assert "Not updated: app, because the new version of app was rolled back before." in report
    assert [engine.out(*words) for words in listings] == before

    releases.stop_registry()
    assert "connection refused" in site.upgrade(1, "--dry-run").lower()
    assert "was rolled back before" in site.condition("upgrade")


def test_compose_up_deploys_nothing_that_was_refused_or_rolled_back(releases: Releases) -> None:
    site, engine = releases.site, releases.engine
    releases.publish("app", "2")
    engine.cli("pause", "shop-app-1")
    site.upgrade(1)
    engine.cli("unpause", "shop-app-1")
    site.compose("up", "-d")
    assert releases.running() == ["1", "1"]
    site.upgrade(0)
    assert "compose up" not in engine.out("rollback", "shop")
    site.compose("up", "-d")
    assert releases.running() == ["1", "1"]
    site.upgrade(0, "--retry")
    assert releases.of("shop-app-1", releases.tag("app")) == ["2", "2"]


def test_pull_missing_asks_no_registry_about_an_image_that_is_here(releases: Releases) -> None:
    site = releases.site
    releases.publish("vault", "2")
    releases.publish("commit", "3")
    site.app["image"] = releases.tag("commit")
    site.upgrade(0, "--pull", "missing")
    assert releases.running() == ["3", "1"]
    releases.stop_registry()
    assert "is up to date" in site.upgrade(0, "--pull=missing")


def test_a_registry_that_is_away_is_one_reason_with_its_error(releases: Releases) -> None:
    releases.stop_registry()
    result, reason, _advice, _more = releases.site.upgrade(1).splitlines()[-4:]
    assert result == "shop was not updated."
    assert reason.startswith("Not updated: app, vault, because the pull of app and of 1 more has failed: ")
    assert "refused" in reason


def test_a_young_image_waits_even_if_somebody_else_has_pulled_it(releases: Releases) -> None:
    site, engine = releases.site, releases.engine
    site.app["pull_policy"] = "always"
    releases.publish("app", "2")
    site.upgrade(0, "--dry-run")
    releases.skip_days(2)
    releases.publish("vault", "2")
    assert re.search(
        r"Not updated: app, because the image \S+ will not be old enough for `--min-age` until 2.* UTC",
        site.upgrade(0, *MIN_AGE),
    )
    assert releases.local("app") == releases.local("vault") == {"1"}

    releases.skip_days(1)
    releases.publish("app", "withdrawn")
    engine.cli("pull", releases.tag("app"))
    releases.publish("app", "2")
    assert "Not updated: vault" in site.upgrade(0, *MIN_AGE)
    assert (releases.running(), releases.of(releases.tag("app"), releases.tag("vault"))) == (["2", "1"], ["2", "1"])

    releases.skip_days(8)
    releases.publish("vault", "3")
    site.upgrade(0, *MIN_AGE)
    assert "new images so often" in site.output and "not be old enough" in site.condition("upgrade")
    site.upgrade(0)
    assert releases.running() == ["2", "3"]


def test_the_image_of_a_hook_is_judged_and_a_digest_is_never_young(releases: Releases) -> None:
    site = releases.site
    site.app["pre_start"] = [{"image": releases.tag("hook"), "command": shell("true")}]
    assert f"the image {releases.tag('hook')} is not in its registry" in site.upgrade(1, *MIN_AGE)
    digest = releases.publish("hook", "1")
    assert "will not be old enough" in site.upgrade(0, *MIN_AGE)
    site.app["pre_start"][0]["image"] += f"@{digest}"
    assert "shop was updated: app" in site.upgrade(0, *MIN_AGE)
    assert releases.local("hook") == {"1"}


def test_min_age_refuses_a_service_that_is_either_pulled_or_built(releases: Releases) -> None:
    site = releases.site
    (site.folder / "www/Dockerfile").write_text("FROM busybox\nLABEL release=built\n")
    site.app["build"] = "www"
    releases.publish("app", "2")
    releases.engine.cli("pull", releases.tag("app"))
    assert "add `pull_policy: build`" in site.upgrade(1, *MIN_AGE)
    assert releases.running() == ["1", "1"]
    site.app["pull_policy"] = "build"
    site.upgrade(0, *MIN_AGE)
    assert releases.running() == ["built", "1"]


def test_an_image_that_needs_a_login_is_not_called_missing(releases: Releases) -> None:
    def deny(request: Any) -> None:
        answer(request, 200 if request.path == "/v2/" else 403, b"")

    with serving(deny) as registry:
        releases.site.app["image"] = f"{registry.address}/private"
        assert "may require 'docker login'" in releases.site.upgrade(1, "--dry-run")


def test_after_twelve_releases_only_the_images_of_kept_upgrades_remain(releases: Releases) -> None:
    site, engine = releases.site, releases.engine
    engine.cli("pull", f"{releases.tag('other')}@{releases.publish('other', 'untagged')}")
    engine.cli("tag", releases.tag("app"), "favourite")
    for release in ("2", "bad", *map(str, range(4, 13))):
        releases.publish("app", release)
        site.upgrade(3 if release == "bad" else 0)
    engine.wait_for(lambda: len(engine.json("/upgrades/shop")) == 6)
    assert " old image" in site.upgrade(0), "one or two, because the oldest upgrades expire in the background"
    assert releases.local("app") == {"1", *map(str, range(6, 13))}
    assert releases.local("other") == {"untagged"}
    releases.stop_registry()
    engine.cli("rollback", "shop")
    assert releases.running() == ["11", "1"]
