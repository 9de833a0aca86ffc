"""Ten unattended updates of an application under requests, with PostgreSQL in a bind folder.

`make trial NAME=applications PART=updates` runs it.

Most of them are bad, and the engine is killed during some. Then the project moves through restic.
"""

import contextlib
import http.client
import shutil
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from engine.aggregates.upgrade import (
    DataRolledBack,
    RollbackRequested,
    UpgradeApplied,
    UpgradeBegan,
    UpgradeSnapshotTaken,
)
from tests.crash.bank import POSTGRES, WAIT_S
from tests.crash.stack import image_archive
from tests.support.audit import events_of
from tests.support.clients import compose
from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.commands.volumes import shell
from tests.support.engine import Engine, running_engine
from tests.support.network.neighbour_host import standing_in

PORT = 8080
COMPOSE = """
x-common: &common {{image: shop, pull_policy: never, user: nobody, restart: unless-stopped}}
services:
  db:
    <<: *common
    command: [sh, -ec, "{postgres}"]
    environment: {{PGDATA: /tmp/db}}
    stop_signal: SIGINT
    volumes: ["./db:/tmp"]
    labels: {{ishmael.snapshot: /tmp}}
    healthcheck: {{test: pg_isready -h 127.0.0.1, interval: 500ms, retries: 600}}
  app:
    <<: *common
    init: true
    command: [sh, -c, "psql -c 'create table if not exists orders (id bigint)'; httpd -p 8000 -h /www; {then}"]
    environment: {{PGHOST: db, PGDATABASE: postgres, VERSION: "{version}"}}
    ports: ["{port}:8000"]
    volumes: ["./order:/www/cgi-bin/order:ro"]
    depends_on: {{db: {{condition: service_healthy}}}}
    healthcheck: {{test: "wget -qO- 127.0.0.1:8000/cgi-bin/order", interval: 1s, timeout: 3s, retries: 3}}
"""
ORDER = r"""#!/bin/sh
[ -z "$QUERY_STRING" ] || psql -qc "insert into orders values ($QUERY_STRING)" || exit
printf 'Content-Type: text/plain\r\n\r\n%s' "$VERSION"
"""
BEHAVIOURS = {
    "good": "exec sleep 100000",
    "crash": "sleep 2; exit 1",
    "hang": "sleep 2; killall -STOP httpd; exec sleep 100000",
    "damage": "psql -c 'update orders set id = -id where id between 1 and {committed}'; sleep 2; exit 1",
}
UPDATES: tuple[tuple[str, type | None], ...] = (
    ("crash", None),
    ("good", None),
    ("hang", None),
    ("damage", None),
    ("damage", UpgradeBegan),
    ("good", UpgradeSnapshotTaken),
    ("damage", UpgradeApplied),
    ("hang", RollbackRequested),
    ("damage", DataRolledBack),
    ("good", None),
)
"""Each with the event after which the engine is killed."""


class Customer(threading.Thread):
    """Places orders with rising ids. `orders` has the version and the time (ns) of each that was acknowledged."""

    def __init__(self) -> None:
        super().__init__(daemon=True)
        self.orders: list[tuple[int, int, int]] = []
        self.done = threading.Event()

    def run(self) -> None:
        order_id = 0
        while not self.done.wait(0.1):
            order_id += 1
            connection = http.client.HTTPConnection("127.0.0.1", PORT, timeout=2)
            with contextlib.closing(connection), contextlib.suppress(OSError, ValueError, http.client.HTTPException):
                connection.request("GET", f"/cgi-bin/order?{order_id}")
                self.orders.append((order_id, int(connection.getresponse().read()), time.time_ns()))


class Shop:
    def __init__(self, engine: Engine, folder: Path) -> None:
        self.engine = engine
        install_cli_plugins(engine)
        compose.install_plugin(engine)
        engine.post("/images/load?quiet=1", image_archive())
        folder.mkdir()
        self.compose = compose.Project(engine, folder).write(order=ORDER)
        (folder / "order").chmod(0o755)
        (folder / "db").mkdir()
        shutil.chown(folder / "db", "nobody")
        self.customer = Customer()
        self.version = 0
        self.committed: set[int] = set()

    def write(self, version: int, behaviour: str) -> None:
        then = BEHAVIOURS[behaviour].format(committed=max(self.committed, default=0))
        self.compose.write(compose=COMPOSE.format(postgres=POSTGRES, then=then, version=version, port=PORT))

    def wait_for(self, kind: type, after: int, **fields: object) -> Any:
        """Return the first such event behind a position of the log."""

        def find() -> Any:
            events = (
                record
                for record in events_of(self.engine)
                if record.position > after and isinstance(record.event, kind)
            )
            return next(
                (record for record in events if all(getattr(record.event, k) == v for k, v in fields.items())), None
            )

        return self.engine.wait_for(find, WAIT_S)

    def orders_in(self, container: str) -> set[int]:
        query = ("exec", container, "psql", "-Ath", "/tmp", "postgres", "-c", "select id from orders")
        self.engine.wait_for(lambda: self.engine.cli(*query, check=False).returncode == 0, WAIT_S)
        return set(map(int, self.engine.out(*query).split()))

    def orders_in_snapshot(self, reference: str) -> set[int]:
        self.engine.cli("volume", "create", "-o", f"from={reference}", "clone")
        options = ("--name", "clone", "-u", "nobody", "-e", "PGDATA=/tmp/db", "-v", "clone:/tmp")
        self.engine.cli("run", "-d", *options, "shop", "sh", "-ec", POSTGRES)
        orders = self.orders_in("clone")
        self.engine.cli("rm", "-f", "clone")
        self.engine.cli("volume", "rm", "clone")
        return orders

    def update(self, version: int, behaviour: str, kill_after: type | None) -> str:
        """Deploy a version, check what follows, and return a line about it."""
        engine, orders = self.engine, self.customer.orders
        position, first = events_of(engine)[-1].position, len(orders)
        self.committed |= {order_id for order_id, served_by, _ in orders[:first] if served_by == self.version}
        self.write(version, behaviour)
        is_kept = behaviour == "good" and not kill_after
        with ThreadPoolExecutor(1) as pool:
            upgrade = pool.submit(self.compose.upgrade, exit_code=0 if is_kept else 3)
            if kill_after:
                self.wait_for(kill_after, position)
                engine.kill()
                engine.start()
            report = upgrade.result()
        self.version, since = version if is_kept else self.version, time.time_ns()
        engine.wait_for(lambda: orders and orders[-1][1] == self.version and orders[-1][2] > since, WAIT_S)
        self.committed |= {order_id for order_id, served_by, _ in orders[first:] if served_by == self.version}
        assert self.committed <= self.orders_in("shop-db-1"), "orders are lost"
        later = {order_id for order_id, served_by, _ in orders if served_by == version}
        if is_kept or not later:
            return report.splitlines()[-3]
        rollback = self.wait_for(RollbackRequested, position).event.rollback
        saved = f"{rollback.restored_volumes[0]}@{rollback.keep_as}"
        assert later <= self.orders_in_snapshot(saved), "later orders are in no snapshot"
        return f"rolled back; {len(later)} orders are in {saved}"

    def move_to(self, other: Shop) -> int:
        """Move the running project through restic, and return the number of orders that both serve."""
        old, new = self.compose.folder, other.compose.folder
        backup = "docker snapshot export --project shop | restic backup --stdin --stdin-filename shop.tar"
        shell(self.engine, old, f"restic init && {backup}")
        restore = f"restic dump latest shop.tar | docker snapshot import --project shop --folder {old}/db=./db"
        shell(other.engine, new, restore)
        other.write(self.version, "good")
        other.compose("up", "-d", "--wait")
        orders = other.orders_in("shop-db-1")
        assert self.committed <= orders == self.orders_in("shop-db-1"), "the second engine has other orders"
        return len(orders)


def main() -> None:
    image_archive()  # An engine's network namespace cannot download its packages.
    with (
        tempfile.TemporaryDirectory(dir="/var/tmp") as folder,
        running_engine("--upgrade-observation=15", "--dependency-timeout=20") as engine,
        standing_in(engine.name),
    ):
        shop = Shop(engine, Path(folder, "old"))
        shop.write(0, "good")
        shop.compose("up", "-d", "--wait")
        shop.customer.start()
        for version, (behaviour, kill_after) in enumerate(UPDATES, 1):
            killed = f", killed after {kill_after.__name__}" if kill_after else ""
            print(f"{version} ({behaviour}{killed}): {shop.update(version, behaviour, kill_after)}", flush=True)
        shop.customer.done.set()
        shop.customer.join()
        assert engine.replay("verify").returncode == 0
        assert "Traceback" not in engine.log.read_text()
        print(f"all {len(shop.committed)} orders of good versions are there")
        with running_engine() as second:
            print(f"a second engine serves the same {shop.move_to(Shop(second, Path(folder, 'new')))} orders")


if __name__ == "__main__":
    main()
