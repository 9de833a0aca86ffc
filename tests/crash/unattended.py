"""A host that comes up by itself after a power cut, with PostgreSQL on a share that is 20 s late.

The Compose file is an ordinary one. Only the engine has a setting, `--on-unhealthy=restart`.
tests/e2e/daemon/test_startup.py makes the same trial with busybox.
"""

import contextlib
import json
import os
import shutil
import signal
import time
from collections.abc import Callable
from pathlib import Path

from tests.crash.bank import POSTGRES
from tests.crash.stack import image_archive
from tests.support.clients import compose
from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.engine import Engine, running_engine

COMPOSE = """
x-common: &common
  image: shop
  user: nobody
  restart: unless-stopped
  environment: {PGDATA: /tmp/db, PGHOST: db, PGDATABASE: postgres}
x-probe: &probe {interval: 2s, timeout: 5s, retries: 2, start_period: 5m}
services:
  db:
    <<: *common
    command: [sh, -ec, "POSTGRES"]
    stop_signal: SIGINT
    volumes: ["data:/tmp"]
    healthcheck: {<<: *probe, test: pg_isready -h 127.0.0.1}
  migrate:
    <<: *common
    restart: "no"
    command: [psql, -c, "create table orders as select 42 as id"]
    depends_on: {db: {condition: service_healthy}}
  app:
    <<: *common
    command: [sh, -ec, "psql -Atc 'select id from orders' > /dev/shm/index.html; exec httpd -f -p 8000 -h /dev/shm"]
    stop_grace_period: 1s
    healthcheck: {<<: *probe, test: "wget -qO- 127.0.0.1:8000"}
    depends_on: {migrate: {condition: service_completed_successfully}}
  proxy:
    <<: *common
    user: root
    command:
      - sh
      - -ec
      - |
        echo 'daemon off; pid /tmp/pid; events {} http { access_log off;
          server { location / { proxy_pass http://app:8000; } } }' > /tmp/nginx.conf
        exec nginx -c /tmp/nginx.conf -e stderr
    healthcheck: {<<: *probe, test: "wget -qO- 127.0.0.1"}
    depends_on: {app: {condition: service_healthy}}
volumes:
  data: {driver_opts: {type: none, o: bind, device: SHARE}}
""".replace("POSTGRES", POSTGRES)
DB, APP, PROXY = "shop-db-1", "shop-app-1", "shop-proxy-1"
WAIT_S = 300


class Shop:
    """A project with the services db, migrate, app and proxy. A folder that is renamed stands for the share."""

    def __init__(self, engine: Engine, compose_file: str) -> None:
        self.engine = engine
        self._share = engine.root / "share"
        self._share.mkdir()
        self._share.chmod(0o777)
        install_cli_plugins(engine)
        compose.install_plugin(engine)
        project = compose.Project(engine, engine.root).write(compose=compose_file.replace("SHARE", str(self._share)))
        project("up", "-d")
        self.wait_until_healthy()

    def inspect(self, name: str) -> dict:
        return self.engine.json(f"/containers/{name}/json")

    def wait_until_healthy(self) -> None:
        def is_healthy(name: str) -> bool:
            state = self.inspect(name)["State"]
            return state["Status"] == "running" and state["Health"]["Status"] == "healthy"

        self.engine.wait_for(lambda: all(map(is_healthy, (DB, APP, PROXY))), WAIT_S)
        assert self.engine.out("exec", PROXY, "wget", "-qO-", "127.0.0.1") == "42"

    def cut_power(self) -> None:
        """End all processes, and take away what a host loses: its mounts, its bridges and its exec root."""
        engine = self.engine
        containers = [self.inspect(name) for name in (DB, APP, PROXY)]
        pids = [container["State"]["Pid"] for container in containers]
        engine.kill()
        engine.end_supervisor()
        for pid in pids:
            os.kill(pid, signal.SIGKILL)
        for container in containers:  # With systemd, each scope also has a holder, which is outside the container.
            with contextlib.suppress(FileNotFoundError):
                Path(f"/sys/fs/cgroup/system.slice/docker-{container['Id']}.scope/cgroup.kill").write_text("1")
        engine.wait_for(lambda: not any(map(_is_running, pids)))
        engine.in_namespace("umount", "--lazy", str(engine.data_root / "volumes/shop_data/_data"))
        for bridge in json.loads(engine.in_namespace("ip", "-j", "link", "show", "type", "bridge").stdout):
            engine.in_namespace("ip", "link", "delete", bridge["ifname"])
        shutil.rmtree(engine.exec_root)

    def boot_with_late_share(self, meanwhile: Callable[[], object]) -> None:
        """Boot after a power cut. The share returns after `meanwhile`, and then no process may have failed."""
        engine = self.engine
        self.cut_power()
        absent = self._share.rename(self._share.with_name("absent"))
        engine.start()
        booted = f"{time.time():.3f}"
        engine.wait_for(lambda: "is missing, but was there at the last start" in self.inspect(DB)["State"]["Error"])
        meanwhile()
        assert [self.inspect(name)["State"]["Status"] for name in (APP, PROXY)] == ["restarting"] * 2
        absent.rename(self._share)
        self.wait_until_healthy()
        period = ("--since", booted, "--until", f"{time.time():.3f}")
        kinds = ("--filter", "event=start", "--filter", "event=die")
        events = engine.out("events", *period, *kinds, "--format", "{{.Action}} {{.Actor.Attributes.name}}")
        assert events.splitlines() == [f"start {name}" for name in (DB, APP, PROXY)]
        assert f"{DB}, then {APP}, then {PROXY}" in self.why(PROXY)

    def hang_application(self) -> None:
        """Stop the application's process with SIGSTOP, and wait for its replacement."""
        pid = self.inspect(APP)["State"]["Pid"]
        os.kill(pid, signal.SIGSTOP)
        self.engine.wait_for(lambda: self.inspect(APP)["State"]["Pid"] not in (0, pid), WAIT_S)
        self.wait_until_healthy()
        explanation = self.why(APP)
        assert f"The engine restarted {APP}" in explanation
        assert "Health check exceeded timeout" in explanation

    def why(self, name: str) -> str:
        explanation = self.engine.out("why", name)
        print(f"$ docker why {name}\n{explanation}\n")
        return explanation


def _is_running(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError, ProcessLookupError:
        return False


def main() -> None:
    with running_engine("--on-unhealthy=restart") as engine:
        engine.post("/images/load?quiet=1", image_archive())
        shop = Shop(engine, COMPOSE)
        shop.boot_with_late_share(lambda: time.sleep(20))
        for name in (DB, APP):
            shop.why(name)
        shop.hang_application()
    assert engine.leaks() == []
    print("The shop came up in order, and its hung application was replaced.")


if __name__ == "__main__":
    main()
