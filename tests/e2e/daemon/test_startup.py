"""The order of starts at boot, retries of failed starts, and restarts of unhealthy containers."""

import os
from pathlib import Path

import pytest

from tests.crash.unattended import APP, DB, Shop
from tests.deadlines import PATIENCE
from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.clients.compose import install_plugin
from tests.support.engine import running_engine
from tests.support.guides import Guide, config_flag

COMPOSE = """
x-common: &common {image: busybox, restart: unless-stopped, stop_signal: SIGKILL}
x-probe: &probe {interval: INTERVAL, timeout: TIMEOUT, retries: 1000, test: "wget -qO- 127.0.0.1"}
services:
  db:
    <<: *common
    command: [httpd, -f, -h, /data]
    volumes: ["data:/data"]
    healthcheck: {<<: *probe, test: "nc 127.0.0.1 80 </dev/null"}
  migrate:
    <<: *common
    restart: "no"
    command: [sh, -c, "echo 42 > /data/index.html"]
    volumes: ["data:/data"]
    depends_on: {db: {condition: service_healthy}}
  app:
    <<: *common
    command: [sh, -ec, "wget -qO /tmp/index.html db; exec httpd -f -h /tmp"]
    labels: {ishmael.on-unhealthy: restart}
    healthcheck: {<<: *probe, retries: 1, start_period: 5m, start_interval: INTERVAL}
    depends_on: {migrate: {condition: service_completed_successfully}}
  proxy:
    <<: *common
    command: [sh, -ec, "wget -qO /tmp/index.html app; exec httpd -f -h /tmp"]
    healthcheck: *probe
    depends_on: {app: {condition: service_healthy}}
volumes:
  data: {driver_opts: {type: none, o: bind, device: SHARE}}
""".replace("TIMEOUT", f"{2 * PATIENCE}s").replace("INTERVAL", f"{200 * PATIENCE**2:.0f}ms")


def test_a_project_comes_up_after_a_power_cut_and_its_hung_process_is_replaced() -> None:
    """`make trial NAME=applications PART=unattended` does the same with PostgreSQL and nginx."""
    with running_engine() as engine:
        shop = Shop(engine, COMPOSE)
        shop.boot_with_late_share(lambda: engine.wait_for(lambda: f"{DB} to be healthy" in shop.why(APP)))
        shop.hang_application()


@pytest.mark.slow
def test_the_guide_to_an_unattended_host(tmp_path: Path) -> None:
    with running_engine(config_flag(tmp_path)) as engine, Guide("guides/unattended.md", tmp_path) as guide:
        install_plugin(engine)
        install_cli_plugins(engine)
        guide.run(engine)
        refused = engine.cli("create", "--label", "ishmael.on-unhealthy=reboot", "busybox", check=False)
        assert "invalid value for the label ishmael.on-unhealthy" in refused.stderr
        mistyped = engine.post("/containers/create", {"Image": "busybox", "Labels": {"ishmael.hold-port": "true"}})
        assert "The label ishmael.hold-port has no effect" in mistyped["Warnings"][0]
        assert engine.request("POST", "/volumes/create", {"Labels": {"ishmael.kep": "true"}})[0] == 400


@pytest.mark.slow
def test_a_failed_start_is_retried_only_if_its_cause_is_temporary(tmp_path: Path) -> None:
    """A device, an address and the source of a bind mount come late; a command does not."""
    device, source, program = tmp_path / "device", tmp_path / "source", tmp_path / "bin/sleep"
    device.symlink_to("/dev/null")
    source.mkdir()
    program.parent.mkdir()
    program.symlink_to("/bin/sleep")
    late = {
        "device": ("--device", f"{device}:/dev/late", "busybox", "sleep"),
        "source": ("--mount", f"type=bind,source={source},target=/late", "busybox", "sleep"),
        "address": ("-p", "192.0.2.2:8080:80", "busybox", "sleep"),
    }
    broken = {
        "command": ("-v", f"{program.parent}:/programs", "busybox", "/programs/sleep"),
    }
    with running_engine("--live-restore=false", "--default-stop-timeout=0") as engine:

        def state(name: str) -> dict:
            return engine.json(f"/containers/{name}/json")["State"]

        engine.add_uplink()
        for name, arguments in (late | broken).items():
            engine.cli("run", "-d", "--name", name, "--restart", "always", *arguments, "1000")
        engine.stop()
        for path in (device, source, program):
            os.rename(path, f"{path}.absent")
        engine.in_namespace("ip", "address", "delete", "192.0.2.2/24", "dev", "eth0")
        engine.start()
        engine.wait_for(lambda: all(state(name)["Error"] for name in late | broken))
        assert {name for name in late | broken if state(name)["Restarting"]} == set(late)
        for path in (device, source):
            os.rename(f"{path}.absent", path)
        engine.in_namespace("ip", "address", "add", "192.0.2.2/24", "dev", "eth0")
        engine.wait_for(lambda: all(state(name)["Status"] == "running" for name in late))
