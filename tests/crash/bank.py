"""A Compose project with Debian's PostgreSQL under pgbench, on an engine with a file system of its own."""

import contextlib
import os
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

from tests.crash.stack import image_archive
from tests.support.clients import compose
from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.engine import Engine
from tests.support.rootless import USER, RootlessEngine

POSTGRES = "[ -d /tmp/db ] || { initdb --no-sync -A trust; echo 'host all all all trust' >> /tmp/db/pg_hba.conf; }; exec postgres -h '*' -k /tmp -c jit=off"  # noqa: E501
COMPOSE = """
x-common: &common
  image: shop
  pull_policy: never
  user: nobody
  environment: {{PGDATA: /tmp/db, PGHOST: db, PGDATABASE: postgres}}
services:
  db:
    <<: *common
    command: [sh, -ec, "{postgres}"]
    stop_signal: SIGINT
    stop_grace_period: 5m
    volumes: ["data:/tmp", /spool]
    healthcheck: {{test: pg_isready -h /tmp, interval: 500ms, retries: 600}}
  app:
    <<: *common
    command: [sh, -c, "{migration}; while :; do pgbench -n -c 2 -R {rate} -T 3600; sleep 1; done"]
    stop_signal: SIGKILL
    depends_on: {{db: {{condition: service_healthy}}}}
volumes:
  data:
"""
BALANCES = """select count(*), coalesce(sum(delta), 0), (select sum(abalance) from pgbench_accounts),
(select sum(tbalance) from pgbench_tellers), (select sum(bbalance) from pgbench_branches) from pgbench_history"""
DB = "bank-db-1"
WAIT_S = 300


@contextlib.contextmanager
def engine_on(file_system: str, size_gb: int, *, rootless: bool = False) -> Iterator[Engine]:
    """Run an engine with the plugins of the CLI, whose data root is on a new file system in a sparse file."""
    engine = RootlessEngine() if rootless else Engine()
    mount_point = engine.root / ("home" if rootless else "data")
    mount_point.mkdir(exist_ok=True)
    with tempfile.NamedTemporaryFile(dir="/var/tmp") as disk:
        disk.truncate(size_gb << 30)
        subprocess.run([f"mkfs.{file_system}", "-q", disk.name], check=True, stdout=subprocess.DEVNULL)
        subprocess.run(["mount", "-o", "loop", disk.name, mount_point], check=True)
    try:
        with contextlib.suppress(FileNotFoundError):
            (mount_point / "lost+found").rmdir()
        if rootless:
            os.chown(mount_point, USER, USER)
        engine.start()
        install_cli_plugins(engine)
        compose.install_plugin(engine)
        yield engine
    except BaseException:
        print(engine.log_tails())
        raise
    finally:
        try:
            engine.close()
        finally:
            subprocess.run(["umount", "--lazy", mount_point], check=True)
            mount_point.rmdir()
            engine.root.rmdir()


class Bank:
    """The project `bank`. Each transfer changes four tables by the same amount.

    Args:
        scale: That of pgbench; 1 is about 15 MB.
        rate: Transfers per second.
    """

    def __init__(self, engine: Engine, *, scale: int = 1, rate: int = 100) -> None:
        self.engine = engine
        self._rate = rate
        folder = engine.root / "bank"
        folder.mkdir()
        self.compose = compose.Project(engine, folder, "bank")
        engine.post("/images/load?quiet=1", image_archive())
        # Adding the application later would be an update, with a snapshot.
        self.compose.write(compose=COMPOSE.format(postgres=POSTGRES, migration="true", rate=rate))("create")
        self.deploy("true", "db")
        engine.cli("exec", DB, "pgbench", "-iq", "-s", str(scale), timeout_s=WAIT_S + 10 * scale)
        self.deploy("true")
        self.wait_for_transfers()

    @property
    def data(self) -> Path:
        return self.engine.data_root / "volumes/bank_data/_data"

    def write(self, migration: str) -> compose.Project:
        """Write the Compose file, with an application that begins with a shell command."""
        return self.compose.write(compose=COMPOSE.format(postgres=POSTGRES, migration=migration, rate=self._rate))

    def deploy(self, migration: str, *services: str) -> None:
        self.write(migration)("up", "-d", "--wait", *services)

    def query(self, sql: str, container: str = DB) -> str:
        """Wait until the database accepts connections, and return the result."""
        is_ready = ("exec", container, "pg_isready", "-h", "/tmp")
        self.engine.wait_for(lambda: self.engine.cli(*is_ready, check=False).returncode == 0, WAIT_S)
        return self.engine.out("exec", container, "psql", "-Ath", "/tmp", "-c", sql)

    def transfers(self, container: str = DB) -> int:
        """Return their number, and check that the balances agree."""
        count, *sums = self.query(BALANCES, container).split("|")
        assert len(set(sums)) == 1, f"the balances of {container} differ: {sums}"
        return int(count)

    def wait_for_transfers(self) -> int:
        """Wait until the application is at work, and return the number of transfers."""
        before = self.transfers()
        return int(self.engine.wait_for(lambda: (count := self.transfers()) > before + 20 and count, WAIT_S))

    def start_clone(self, volume: str) -> str:
        """Run another database on a volume, and return its container."""
        options = ("-u", "nobody", "-e", "PGDATA=/tmp/db", "-e", "PGDATABASE=postgres", "-v", f"{volume}:/tmp")
        return self.engine.out("run", "-d", *options, "shop", "sh", "-ec", POSTGRES)
