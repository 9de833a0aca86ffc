"""`docker upgrade` and the rules of docs/guides/updates.md, with the current Compose."""

from __future__ import annotations

import fcntl
import os
import signal
import subprocess
from pathlib import Path
from random import Random
from typing import Any

import pytest

from engine.lib.clock import SECOND_NS
from tests.sampling import SEED, only_in_trial, sample_size
from tests.support.audit import events_of
from tests.support.engine import COMMAND_S
from tests.support.images import busybox_layer, image_of, layer_of
from tests.support.rollback import updates
from tests.support.rollback.site import (
    DATABASE,
    GATE,
    LABEL,
    MIGRATE,
    SERVE,
    SHORT_S,
    Deploy,
    immich,
    nextcloud,
    paperless,
    service,
    shell,
)

pytestmark = [pytest.mark.root, pytest.mark.slow]
DAY_NS = 86_400 * SECOND_NS


def test_a_migration_in_a_hook_is_rolled_back_whether_it_succeeds_or_fails(deploy: Deploy) -> None:
    site = deploy(nextcloud())
    site.app["pre_start"] = [{"command": shell(MIGRATE)}]
    site.upgrade(0)
    assert "migrated" in site.rows
    site.engine.cli("rollback", "--with-data", "shop")
    site.check_first_version()

    site.app["pre_start"] = [{"command": shell(f"{MIGRATE}; exit 3")}]
    report = site.upgrade(1)
    assert f"\nshop runs deployment 3 again, and {site.folder}/db, shop_media went back" in report
    assert "the pre_start hook of shop-app-1 has exited with code 3" in report
    site.check_first_version()
    assert "app would get the version that was rolled back" in site.upgrade(1)


@pytest.mark.parametrize("shape", [immich, paperless])
def test_an_application_may_crash_until_its_database_answers_even_if_the_clock_jumps(
    deploy: Deploy, shape: Any
) -> None:
    site = deploy(shape())
    assert "would not be rolled back" not in site.warnings
    site.services["db"]["command"] = shell(f"{GATE}; {DATABASE}")
    site.app["command"] = shell(f"{MIGRATE} || exit 1; {SERVE}")
    with site.upgrading(0):
        site.engine.wait_for(lambda: site.inspect().get("RestartCount", 0) >= 2, COMMAND_S)
        site.clock_offset.value = DAY_NS // 2
        site.engine.wait_for(lambda: site.inspect()["RestartCount"] >= 5, COMMAND_S)
        assert site.verdicts() == ["good", "untried"]
        site.open_gate()
    assert (site.verdicts(), site.rows) == (["good", "good"], {"order", "migrated"})


def test_a_job_and_a_start_period_may_outlast_the_timeout(deploy: Deploy) -> None:
    site = deploy(nextcloud(), timeout_s=2)
    site.services["migrate"] = service(f"{MIGRATE}; {GATE}", restart="no")
    site.app["depends_on"]["migrate"] = {"condition": "service_completed_successfully"}
    site.app["command"] = shell(f"sleep 4; {SERVE}")
    site.app["healthcheck"] |= {"start_period": "30m", "start_interval": "500ms", "retries": 1}
    with site.upgrading(0):
        site.engine.wait_for(lambda: "shop-migrate-1" in site.condition("slow_job"), COMMAND_S)
        assert site.verdicts() == ["good", "untried"]
        site.open_gate()
    assert (site.verdicts(), site.rows) == (["good", "good"], {"order", "migrated"})
    assert site.condition("slow_job") == site.condition("outage") == ""


def test_a_labelled_service_that_keeps_exiting_with_0_is_rolled_back(deploy: Deploy) -> None:
    site = deploy(paperless(), timeout_s=SHORT_S)
    site.app["command"] = shell(MIGRATE)
    assert "shop-app-1 has exited with code 0. It was rolled back" in site.upgrade(1)
    site.check_first_version()


def test_an_exit_with_0_without_a_restart_is_an_error_and_no_rollback(deploy: Deploy) -> None:
    site = deploy(paperless(), timeout_s=2)
    site.app |= {"command": "true", "restart": "no"}
    assert "has exited with code 0" in site.upgrade(1)
    assert "`docker rollback shop` goes back to deployment 1" in site.engine.wait_for(lambda: site.condition("outage"))
    assert (site.engine.request("GET", "/health")[0], site.verdicts()) == (503, ["good", "untried"])


def test_a_slow_crash_without_a_check_is_rolled_back_even_if_the_clock_is_put_back(deploy: Deploy) -> None:
    site = deploy(nextcloud(), timeout_s=SHORT_S)
    site.app |= {"command": shell(f"{MIGRATE}; sleep 2; exit 1"), "healthcheck": {"disable": True}}
    with site.upgrading(1):
        for days, stage in enumerate(("Waiting for the verdict", "is being rolled back"), 1):
            site.engine.wait_for(lambda text=stage: text in site.output or "went back" in site.output, COMMAND_S)
            site.clock_offset.value = -days * DAY_NS
    assert "has no health check" in site.output
    site.check_first_version()


def test_unmarked_data_is_named_before_the_update_and_when_it_fails_the_rollback(deploy: Deploy) -> None:
    services = paperless()
    del services["db"]["labels"]
    services["redis"] = service(f"[ -e /dump/newer ] && exit 1; {SERVE}", volumes=["/dump"], restart="no")
    services["app"]["volumes"].append("./compose.yaml:/single-file")
    site = deploy(services)
    for text in (site.warnings, site.engine.wait_for(lambda: site.condition("no_rollback"))):
        assert "/data of db would not be rolled back: add /data to its label ishmael.snapshot" in text
        assert "/dump of redis" in text and "/single-file" not in text and "/media" not in text
    services["redis"]["command"] = shell(f"touch /dump/newer; {SERVE}")
    site.upgrade(0)
    done = site.engine.cli("rollback", "--with-data", "shop", check=False)
    assert done.returncode == 1 and "/dump of shop-redis-1 is not restored" in done.stderr


def test_an_image_that_was_rolled_back_by_hand_needs_a_flag(deploy: Deploy, tmp_path: Path) -> None:
    services = immich()
    (tmp_path / "app.env").write_text("PASSWORD='a$b'")
    services["app"]["env_file"] = "app.env"
    site = deploy(services)
    assert "No new version" in site.upgrade(0)
    site.engine.request(
        "POST", "/images/load?quiet=1", image_of(busybox_layer(), Env=["A=2"]).docker_archive("busybox:latest")
    )
    site.upgrade(0)
    site.engine.cli("rollback", "shop")
    assert "--retry" in site.upgrade(1) and "--retry" in site.condition("upgrade")
    site.check_first_version()
    site.upgrade(0, "--retry")
    assert site.inspect()["Id"] != site.first_id and not site.condition("upgrade")


def test_the_nightly_unit_of_version_0_4_fails_with_a_condition_that_says_what_to_do(deploy: Deploy) -> None:
    site = deploy({"app": service(labels=LABEL)})
    for project in ("shop", "unknown"):
        check = site.engine.cli("rollback", "--check-update", project, check=False)
        assert check.returncode == 1 and "ExecStart=docker upgrade" in check.stderr
    assert "`ExecStart=docker upgrade`, and run `systemctl daemon-reload`" in site.condition("upgrade")
    site.upgrade(0)
    assert not site.condition("upgrade")


def test_a_failure_of_compose_is_a_condition_and_a_stopped_project_is_left_alone(deploy: Deploy) -> None:
    site = deploy(immich())
    for command, settings in (("config", {"typo": 1}), ("pull", {"image": "127.0.0.1:1/app", "pull_policy": "always"})):
        site.services["app"] = site.app | settings
        site.upgrade(1)
        assert f"`docker compose {command}` has failed" in site.condition("upgrade")
    site.check_first_version()
    site.services["app"] = site.app | {"environment": ["VERSION=2"]}
    for command, reason in ((("stop", "app"), "shop-app-1 was stopped"), (("down",), "shop is down")):
        site.compose(*command)
        assert f"Nothing was done, because {reason}" in site.upgrade(0, "-f", "compose.yaml")
        assert bool(site.condition("upgrade")) == (command != ("down",))
    assert site.verdicts() == ["good"]


@pytest.mark.parametrize("victim", ["engine", "compose"])
def test_an_interrupted_up_is_repeated(deploy: Deploy, victim: str) -> None:
    site = deploy(nextcloud())
    site.app["pre_start"] = [{"command": shell(f"{MIGRATE}; {GATE}; {MIGRATE}-fully")}]
    with site.upgrading(0) as process:
        site.engine.wait_for(lambda: "migrated" in site.rows, COMMAND_S)
        if victim == "engine":
            site.engine.kill()
            site.engine.start()
        else:
            os.kill(int(subprocess.check_output(["pgrep", "-s", str(process.pid), "docker-compose"])), signal.SIGKILL)
        site.engine.wait_for(lambda: "Waiting for the end of a hook" in site.output, COMMAND_S)
        site.open_gate()
    assert (site.folder / "db/rows").read_text().split() == ["order", *2 * ["migrated", "migrated-fully"]]
    assert site.verdicts() == ["good", "good"]


@pytest.mark.parametrize("fault", ["network", "container"])
def test_an_up_that_stops_the_project_and_starts_nothing_is_taken_back(deploy: Deploy, fault: str) -> None:
    site = deploy(nextcloud())
    if fault == "network":
        site.engine.cli("network", "create", "--subnet=10.77.0.0/24", "other")
        site.compose.write(compose_override_yaml="networks: {default: {ipam: {config: [subnet: 10.77.0.0/24]}}}")
    else:
        site.app["environment"] = ["VERSION=2"]
        missing = {"type": "bind", "source": "./missing", "target": "/x", "bind": {"create_host_path": False}}
        site.services["proxy"] = service(depends_on=["app"], volumes=[missing])
    assert "shop runs deployment 1 again, and no data went back" in site.upgrade(1)
    site.check_first_version()
    site.engine.cli("exec", "shop-app-1", *shell(MIGRATE))


def test_an_upgrade_waits_for_another_and_names_what_has_no_vote(deploy: Deploy) -> None:
    site = deploy(immich())
    site.services["learning"]["profiles"] = ["extra"]
    site.services["worker"] = service("exit 1", restart="no")
    descriptor = os.open(site.folder, os.O_RDONLY)
    fcntl.flock(descriptor, fcntl.LOCK_EX)
    with site.upgrading(0):
        site.engine.wait_for(lambda: "Waiting for another" in site.output, COMMAND_S)
        os.close(descriptor)
    assert "so not updated: learning" in site.output
    site.engine.cli("wait", "shop-worker-1")
    assert "However, shop-worker-1 has exited with code 1" in site.engine.json("/deployments/shop/progress")["Message"]


def script_of(program: updates.Program, write: str = MIGRATE, when_ready: str = "true") -> str:
    lines = [f"{write} || exit 1" if program.needs_db else write]
    if program.ready_s is not None:
        lines.append(f"(sleep {program.ready_s}; {when_ready}; touch /dev/ready) &")
    return "\n".join((*lines, f"sleep {1000 if program.exits_s is None else program.exits_s}", f"exit {program.code}"))


@only_in_trial("applications")
@pytest.mark.parametrize("number", range(sample_size(15)))
def test_the_properties_hold_for_a_random_update(deploy: Deploy, number: int) -> None:
    chance = Random(f"{SEED}/{number}")
    update, services = updates.random_update(chance), chance.choice((immich, paperless, nextcloud))()
    print(update)
    services["app"] |= {"restart": update.restart, "depends_on": {"db": {"condition": update.condition}}}
    services["app"]["healthcheck"]["disable"] = not update.has_check
    site = deploy(services, updates.TIMEOUT_S, updates.OBSERVATION_S)
    for name, program, commands in (
        ("app", update.app, ()),
        ("db", update.db, ("echo new >> /data/rows", "httpd -h /www")),
    ):
        if program:
            services[name]["command"] = shell(script_of(program, *commands))
            services[name]["healthcheck"] |= {"start_period": f"{(program.ready_s or 0) + 6}s", "retries": 2}
    if update.hook:
        site.app["pre_start"] = [{"command": shell(script_of(update.hook))}]
    if update.migrate:
        services["migrate"] = service(script_of(update.migrate), restart="no")
        site.app["depends_on"]["migrate"] = {"condition": "service_completed_successfully"}

    with site.upgrading(0 if update.is_sound else None) as process:
        site.engine.wait_for(lambda: len(site.verdicts()) > 1, COMMAND_S)
        step = (events_of(site.engine)[-1].position, chance.choice((-1, 1)) * DAY_NS // 3)
        site.clock_offset.value = step[1]
    assert process.returncode or site.verdicts() == ["good", "good"]
    log = events_of(site.engine)
    updates.check_trouble_at_rollbacks(log, update.essential, step)
    if not updates.was_rolled_back(log):
        if process.returncode and site.inspect()["State"]["Status"] != "running":
            site.engine.wait_for(lambda: site.engine.request("GET", "/health")[0] == 503, COMMAND_S)
        site.engine.cli("rollback", "--with-data", "shop")
    site.check_first_version()


def test_a_mounted_image_that_was_rolled_back_is_not_deployed_again(deploy: Deploy) -> None:
    site = deploy(immich(), timeout_s=SHORT_S)
    site.engine.cli("tag", "busybox", "code")
    site.app["command"] = shell(f"test -e /code/bin/sh || exit 1; {SERVE}")
    site.app["volumes"].append({"type": "image", "source": "code", "target": "/code"})
    site.app["restart"] = "no"
    site.upgrade(0)
    site.engine.request("POST", "/images/load", image_of(layer_of({"empty": b""})).docker_archive("code:latest"))
    assert "Updating app" in site.upgrade(1)
    site.engine.request("POST", "/images/load", image_of(layer_of({"empty": b""})).docker_archive("code:latest"))
    assert "It was not updated" in site.upgrade(1)


def test_a_project_is_left_alone_while_a_labelled_service_of_another_profile_is_stopped(deploy: Deploy) -> None:
    site = deploy(immich())
    site.services["extra"] = service(labels={"ishmael.on-failed-update": "rollback"}, profiles=["extra"])
    site.upgrade(0, "--profile=extra")
    site.engine.cli("stop", "shop-extra-1")
    site.app["environment"] = {"VERSION": "2"}
    assert "Nothing was done, because shop-extra-1 was stopped" in site.upgrade(0)


def test_an_update_is_tried_again_when_its_failed_hook_has_a_new_image(deploy: Deploy) -> None:
    site = deploy(immich())
    site.engine.cli("tag", "busybox", "migrations")
    site.app["pre_start"] = [{"image": "migrations", "command": shell("env | grep FIXED=1")}]
    assert "It was rolled back" in site.upgrade(1)
    assert "It was not updated" in site.upgrade(1)
    fixed = image_of(busybox_layer(), Env=["FIXED=1"])
    site.engine.request("POST", "/images/load", fixed.docker_archive("migrations:latest"))
    site.upgrade(0)


def test_an_optional_dependency_may_be_in_an_inactive_profile(deploy: Deploy) -> None:
    app = service(depends_on={"search": {"condition": "service_started", "required": False}})
    site = deploy({"app": app, "search": service(profiles=["search"])})
    assert "No new version" in site.upgrade(0)


def test_an_image_that_another_service_builds_is_not_pulled(deploy: Deploy) -> None:
    site = deploy({"app": service()})
    built = "127.0.0.1:1/built"
    site.engine.cli("tag", "busybox", built)
    site.app |= {"image": built, "build": "."}
    site.services["worker"] = service(image=built, pull_policy="missing")
    assert "Updating app, worker" in site.upgrade(0)


def test_a_service_of_an_inactive_profile_does_not_bring_back_a_project_that_is_down(deploy: Deploy) -> None:
    site = deploy({"app": service(network_mode="none"), "admin": service(profiles=["tools"], network_mode="none")})
    site.compose("up", "-d", "admin")
    for command in ("stop", "down"):
        site.compose("-f", str(site.folder / "compose.yaml"), command)
        assert "Nothing was done, because shop is down, apart from inactive profiles" in site.upgrade(0)
        assert site.engine.cli("ps", "--format={{.Names}}").stdout.split() == ["shop-admin-1"]


def test_a_provider_does_not_hide_that_a_version_was_rolled_back(deploy: Deploy, tmp_path: Path) -> None:
    provider = tmp_path / "provider"
    provider.write_text("""#!/bin/sh\necho '{"type": "setenv", "message": "URL=example.com"}'\n""")
    provider.chmod(0o755)
    app = service(depends_on=["cloud"])
    site = deploy({"app": app, "cloud": {"provider": {"type": str(provider)}}})
    site.engine.request("POST", "/images/load", image_of(busybox_layer(), Env=["A=2"]).docker_archive("busybox:latest"))
    site.upgrade(0)
    site.engine.cli("rollback", "shop")
    assert "app would get the version that was rolled back" in site.upgrade(1)


def test_a_service_that_is_built_at_each_up_is_compared_by_its_present_sources(deploy: Deploy) -> None:
    site = deploy({"app": service()})
    site.app |= {"image": "built", "build": "www", "pull_policy": "build"}
    (site.folder / "www/Dockerfile").write_text("FROM busybox\nENV VERSION=2\n")
    site.upgrade(0)
    site.engine.cli("rollback", "shop")
    assert "app would get the version that was rolled back" in site.upgrade(1)
    (site.folder / "www/Dockerfile").write_text("FROM busybox\nENV VERSION=3\n")
    site.upgrade(0)
    assert "VERSION=3" in site.inspect()["Config"]["Env"]
