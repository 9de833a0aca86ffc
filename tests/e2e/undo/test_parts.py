"""What `docker upgrade` leaves out of a file with several applications, with the current Compose."""

from __future__ import annotations

import json

import pytest

from engine.lib.clock import SECOND_NS
from tests.support.engine import COMMAND_S
from tests.support.rollback.site import LABEL, MIGRATE, SERVE, Deploy, Services, Site, database, service, shell

pytestmark = [pytest.mark.root, pytest.mark.slow]
ROLLBACK = {"ishmael.on-failed-update": "rollback"}


def two_applications() -> Services:
    """`links` implies `depends_on`. All services share a folder that is not marked."""
    app = service(labels=LABEL, links=["db"], restart="no")
    return {"app": app, "db": database(), "vault": service(labels=ROLLBACK, restart="no")}


def release(site: Site, version: int, *names: str) -> None:
    for name in names:
        site.services[name]["environment"] = {"VERSION": str(version)}


def versions(site: Site) -> dict[str, str]:
    """Return the version of each running service that has had a release."""
    template = '{{index .Config.Labels "com.docker.compose.service"}} {{json .Config.Env}}'
    rows = site.engine.out("inspect", "--format", template, *site.engine.out("ps", "-q").split()).splitlines()
    variables = ((name, each) for name, _, text in (row.partition(" ") for row in rows) for each in json.loads(text))
    return {name: each.partition("=")[2] for name, each in variables if each.startswith("VERSION=")}


def test_a_version_that_has_failed_is_left_out_with_its_part_whatever_else_is_new(deploy: Deploy) -> None:
    site = deploy(two_applications())
    site.app["command"] = shell(f"[ -e /www/open ] || {{ {MIGRATE}; exit 1; }}; {SERVE}")
    release(site, 2, "vault")
    assert "It was rolled back" in site.upgrade(1)

    release(site, 2, "db")
    report = site.upgrade(1)
    assert "A part of shop (app, db) runs as before. It was not updated: app would get the version" in report
    assert "`docker upgrade --retry app`" in site.engine.wait_for(lambda: site.condition("upgrade"))
    assert versions(site) == {"vault": "2"}
    site.check_first_version()

    release(site, 3, "vault")
    assert "No new version" not in site.upgrade(1, "app") and versions(site) == {"vault": "2"}
    site.open_gate()
    site.upgrade(0, "--retry", "app")
    assert versions(site) == {"db": "2", "vault": "2"}


def test_a_failed_pull_leaves_out_one_part_and_keeps_its_network_and_the_orphans(deploy: Deploy) -> None:
    site = deploy(two_applications() | {"orphan": service()})
    network = "networks: {default: {labels: {note: '%s <$$> é'}}}"
    site.compose.write(compose_override_yaml=network % "first", _env="COMPOSE_REMOVE_ORPHANS=true")
    site.compose("up", "-d")
    del site.services["orphan"]
    site.services["db"] |= {"image": "127.0.0.1:1/db", "pull_policy": "always"}
    release(site, 2, "app", "vault")
    assert "`docker compose pull` has failed for db." in site.upgrade(1, "--remove-orphans")
    assert versions(site) == {"vault": "2"} and "shop-orphan-1" in site.compose.rows()

    running = site.engine.out("ps", "-q")
    site.compose.write(compose_override_yaml=network % "second")
    assert "the network shop_default would be created anew" in site.upgrade(1)
    assert site.engine.out("ps", "-q") == running


def test_a_broken_application_does_not_end_the_protection_of_another(deploy: Deploy) -> None:
    services = two_applications()
    services["vault"]["healthcheck"] = {"test": "test ! -e /www/open", "interval": "500ms", "retries": 1}
    services["proxy"] = service(depends_on={"vault": {"condition": "service_healthy"}})
    site = deploy(services)
    site.open_gate()
    site.engine.wait_for(lambda: site.compose.rows()["shop-vault-1"]["Health"] == "unhealthy", COMMAND_S)
    release(site, 2, "app")
    assert "However, shop-vault-1 has become unhealthy" in site.upgrade(0)
    site.app["command"] = shell(f"{MIGRATE}; exit 1")
    assert "It was rolled back" in site.upgrade(1)
    assert (versions(site), site.rows) == ({"app": "2"}, {"order"})


def test_a_renamed_volume_at_a_marked_path_needs_a_flag(deploy: Deploy) -> None:
    services = two_applications()
    services["app"] |= {"volumes": ["media:/media"], "labels": LABEL | {"ishmael.snapshot": "all"}}
    site = deploy(services)
    site.compose.write(compose_override_yaml="volumes: {media: {name: renamed}}")
    assert "the marked path /media of app would get renamed instead of shop_media" in site.upgrade(1)
    site.check_first_version()
    assert "Updating app." in site.upgrade(0, "--retry", "app")
    site.compose.write(compose_override_yaml="volumes: {media: {name: third}}")
    done = site.compose.run("up", "-d")
    assert "The marked path /media of app gets third instead of renamed" in done.stdout + done.stderr


def test_a_project_that_is_skipped_for_a_day_is_a_warning(deploy: Deploy) -> None:
    site = deploy(two_applications())
    site.compose("stop", "vault")
    assert "Nothing was done, because shop-vault-1 was stopped" in site.upgrade(0)
    site.engine.kill()  # A running engine would distrust the jump of its clock.
    site.clock_offset.value = 25 * 3600 * SECOND_NS
    site.engine.start()
    assert "skipped shop for over 24 hours" in site.engine.wait_for(lambda: site.condition("no_upgrade"))
    site.compose("down")
    site.engine.wait_for(lambda: not site.condition("no_upgrade"))
