"""Who has stopped a container, and what a rollback starts and restores, with the current Compose."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.audit import events_of
from tests.support.engine import COMMAND_S, run_ishmaeld
from tests.support.rollback.site import (
    GATE,
    LABEL,
    MIGRATE,
    SERVE,
    SHORT_S,
    Deploy,
    Services,
    Site,
    database,
    service,
    shell,
)
from tests.support.servers.registry import tool

pytestmark = [pytest.mark.root, pytest.mark.slow]
RESTARTS_WITH_APP = {"app": {"condition": "service_healthy", "restart": True}}
OTHER_NETWORK = "networks: {default: {driver_opts: {com.docker.network.driver.mtu: 1400}}}"


def shop(**others: dict[str, object]) -> Services:
    return {"app": service(labels=LABEL, depends_on=["db"]), "db": database(), **others}


def break_app(site: Site) -> None:
    site.app |= {"command": shell(f"{MIGRATE}; exit 1"), "restart": "no"}


def running(site: Site) -> set[str]:
    return {name.split("-")[1] for name in site.engine.out("ps", "--format={{.Names}}").split()}


@contextmanager
def compose_process(site: Site, *words: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run Compose during the block, and kill it afterwards."""
    site.write()
    with subprocess.Popen(
        [tool("docker"), "compose", *words], cwd=site.folder, env=site.engine.environment,
        stdin=subprocess.DEVNULL, start_new_session=True,
    ) as process:  # fmt: skip
        try:
            yield process
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)


@pytest.mark.parametrize("reason", ["dependency", "network", "stop", "down"])
def test_a_rollback_starts_what_was_stopped_for_the_update(deploy: Deploy, reason: str) -> None:
    """The slow stop outlasts the observation period."""
    needs = RESTARTS_WITH_APP if reason == "dependency" else {"app": {"condition": "service_healthy"}}
    slow = service(depends_on=needs, stop_signal="SIGCONT", stop_grace_period="3s")
    site = deploy(shop(web=service(depends_on=needs), slow=slow))
    if reason == "network":
        site.compose.write(compose_override_yaml=OTHER_NETWORK)
    elif reason != "dependency":
        site.compose(reason)
    break_app(site)
    site.write()
    assert site.compose.run("up", "-d").returncode
    assert "It was rolled back" in site.engine.wait_for(lambda: site.condition("rollback"), COMMAND_S)
    site.check_first_version()
    assert running(site) == {"app", "db", "web", "slow"}


@pytest.mark.parametrize("change", ["container", "network"])
def test_an_up_that_is_killed_before_its_first_start_is_interrupted_and_repaired(deploy: Deploy, change: str) -> None:
    """Compose waits for the stop of `slow` after it has replaced or disconnected `app`."""
    slow = service(stop_signal="SIGCONT", stop_grace_period="1h")
    site = deploy(shop(slow=slow))
    if change == "network":
        site.compose.write(compose_override_yaml=OTHER_NETWORK)
    else:
        site.app["environment"] = slow["environment"] = ["VERSION=2"]

    def is_changed() -> bool:
        app = site.inspect()
        return "Id" in app and (app["Id"] != site.first_id or not app["NetworkSettings"]["Networks"])

    with compose_process(site, "up", "-d"):
        site.engine.wait_for(is_changed, COMMAND_S)
        site.engine.wait_for(lambda: "slow-1" in site.engine.out("events", "--since=1h", "--until=0s", "-f=event=kill"))
    os.kill(site.engine.json("/containers/shop-slow-1/json")["State"]["Pid"], signal.SIGKILL)
    assert "shop-app-1" in site.engine.wait_for(lambda: site.condition("interrupted"), COMMAND_S)
    slow["stop_signal"] = "SIGKILL"
    if change == "network":  # Compose fails on the container that it has disconnected before.
        assert "shop runs deployment 1 again" in site.upgrade(1)
        assert running(site) == {"app", "db", "slow"}
        site.engine.cli("kill", "shop-slow-1")
    site.upgrade(0)
    assert running(site) == {"app", "db", "slow"}


def test_ctrl_c_in_an_attached_up_is_a_stop_by_a_person(deploy: Deploy) -> None:
    site = deploy(shop(web=service(depends_on=RESTARTS_WITH_APP)))
    site.app["environment"] = ["VERSION=2"]
    with compose_process(site, "up") as process:
        site.engine.wait_for(lambda: site.verdicts() == ["good", "good"] and "web" in running(site), COMMAND_S)
        os.killpg(process.pid, signal.SIGINT)
        process.wait(COMMAND_S)
    assert "Nothing was done, because shop is down" in site.upgrade(0)


def test_a_rollback_leaves_down_and_names_what_was_down_just_before_the_update(deploy: Deploy) -> None:
    job = service(f"{GATE}; {MIGRATE}-by-job; exit 1", restart="no", profiles=["tools"])
    site = deploy(shop(job=job, admin=service(profiles=["tools"])))
    site.compose("up", "-d", "job", "admin")
    site.engine.wait_for(lambda: site.verdicts() == ["good", "good"], COMMAND_S)
    site.compose("stop", "admin")
    site.open_gate()
    site.engine.cli("wait", "shop-job-1")
    break_app(site)
    report = site.upgrade(1)
    assert "shop-job-1 is left stopped" in report and "shop-admin-1 is left stopped" in report
    assert "the data of these unchanged services goes back too: db" in report
    assert (running(site), (site.folder / "db/rows").read_text().split()) == (
        {"app", "db"},
        ["order", "migrated-by-job"],
    )


def test_restored_data_stays_if_the_old_cache_cannot_read_its_newer_dump(deploy: Deploy) -> None:
    cache = service(f"[ -e /dump/newer ] && exit 1; {SERVE}", volumes=["media:/dump"], restart="no")
    services = shop(cache=cache)
    services["app"]["depends_on"] = {name: {"condition": "service_healthy"} for name in ("db", "cache")}
    services["app"]["healthcheck"] |= {"test": "ping -c1 -W1 cache"}
    site = deploy(services, timeout_s=SHORT_S)
    cache["command"] = shell(f"touch /dump/newer; {SERVE}")
    break_app(site)
    for report in (site.upgrade(1), site.engine.wait_for(lambda: site.condition("rollback"))):
        assert "shop does not work after its rollback" in report and "/dump of shop-cache-1 is not restored" in report
        assert "`docker rollback --to 2 shop-cache-1` returns only that container" in report
    site.check_first_version()
    assert site.engine.request("GET", "/health")[0] == 503
    site.upgrade(1)

    site.engine.cli("rollback", "--to", "2", "shop-cache-1")
    site.engine.wait_for(lambda: site.verdicts()[-1] == "good", COMMAND_S)
    site.check_first_version()


def test_an_exclusion_applies_to_the_update_that_adds_it(deploy: Deploy) -> None:
    site = deploy(shop())
    site.services["db"]["labels"] = {"ishmael.snapshot": "-/data"}
    site.upgrade(0)
    assert not [each for each in events_of(site.engine) if each.kind == "snapshot"], "not even a trial snapshot"


def test_up_warns_that_a_rollback_takes_back_the_data_of_other_applications(deploy: Deploy) -> None:
    vault = service(labels=LABEL | {"ishmael.snapshot": "/vault"}, volumes=["media:/vault"])
    site = deploy(shop(vault=vault))
    assert "also takes back the data of" in site.warnings
    break_app(site)
    assert "the data of these unchanged services goes back too: db, vault" in site.upgrade(1)


def test_a_project_with_marked_data_on_a_share_is_warned_and_not_updated(deploy: Deploy, tmp_path: Path) -> None:
    if shutil.which("bindfs") is None:
        pytest.skip("needs bindfs")
    (share := tmp_path / "share").mkdir()
    subprocess.run(["bindfs", share, share], check=True)
    try:
        (share / "photo").write_text("first")
        services = shop()
        services["app"] |= {"volumes": [f"{share}:/photos"], "labels": LABEL | {"ishmael.snapshot": "/photos"}}
        site = deploy(services)
        site.app["environment"] = ["VERSION=2"]
        dry_run = run_ishmaeld("dry-run", *site.engine.arguments).stdout
        warning = site.engine.wait_for(lambda: site.condition("no_rollback"))
        for text in (site.warnings, warning, site.upgrade(1), dry_run):
            assert f"{share} is on" in text and "if other data stays marked, exclude it with -PATH" in text
        site.check_first_version()

        site.compose("up", "-d")
        (share / "photo").write_text("second")
        assert "does not overwrite" in site.engine.cli("rollback", "--with-data", "shop", check=False).stderr
        assert ((share / "photo").read_text(), site.inspect()["Config"]["Env"][0]) == ("second", "VERSION=2")
        site.app["labels"]["ishmael.snapshot"] = "-/photos"
        site.upgrade(0)
    finally:
        subprocess.run(["umount", "--lazy", share], check=True)
