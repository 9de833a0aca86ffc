"""A shop is deployed over ssh while a client places orders: `make trial NAME=applications PART=deployments`.

This follows docs/guides/deploy-from-ci.md. No acknowledged order may be lost, whatever happens to a release, the runner
or the engine. Arguments are options of the engine.
"""

import contextlib
import http.client
import itertools
import re
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

from tests.crash.stack import image_archive
from tests.support.commands.wiki_guides import install_clients
from tests.support.engine import Engine, running_engine
from tests.support.network.neighbour_host import standing_in
from tests.support.servers.registry import running_registry
from tests.support.servers.sshd import fetch_sshd, running_sshd

UPGRADE = "docker upgrade --online --pull missing --remove-orphans"
COMPOSE_UP = "docker compose up -d"
GOOD_ROUNDS = 3
CRASH_GAP_S_MAX = 90
NGINX = """daemon off; pid /tmp/pid; events {} http { access_log off; error_log stderr crit;
  resolver 127.0.0.11 valid=1s; resolver_timeout 1s; proxy_connect_timeout 1s;
  server { location / { set $web web; proxy_pass http://$web; } } }"""
ORDER = r"""#!/bin/sh
psql -qc "insert into orders values ($QUERY_STRING)" && redis-cli -h queue lpush mails $QUERY_STRING > /dev/null &&
printf 'Content-Type: text/plain\r\n\r\nthanks'"""
PROGRAMS = {
    "migrate": "psql -qc 'create table if not exists orders (id int primary key)'",
    "web": "exec httpd -f -h /app",
    "worker": "while sleep 1; do redis-cli -h queue rpop mails 100 > /dev/null; done",
    "cgi-bin/order": ORDER,
}
CRASH = "exit 1"
HALF_A_MIGRATION = "psql -qc 'alter table orders add column half int'; exit 1"


class Customer:
    """Places numbered orders, one after the other.

    Attributes:
        acknowledged: The numbers of the orders that were accepted.
        failed_s: The sum of the times from a failed request to the next one that was accepted.
    """

    def __init__(self) -> None:
        self.acknowledged: list[int] = []
        self.failed_s = 0.0
        self.has_left = threading.Event()

    def run(self) -> None:
        for number in itertools.takewhile(lambda _: not self.has_left.is_set(), itertools.count()):
            began_at = time.monotonic()
            is_accepted = _order(number)
            time.sleep(0.05)
            if is_accepted:
                self.acknowledged.append(number)
            else:
                self.failed_s += time.monotonic() - began_at


def _order(number: int) -> bool:
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", 8080, timeout=5)) as connection:
        try:
            connection.request("GET", f"/cgi-bin/order?{number}")
            return connection.getresponse().read() == b"thanks"
        except OSError, http.client.HTTPException:
            return False


class Shop:
    """The server, the runner's checkout, and the customer."""

    def __init__(self, engine: Engine, folder: Path, registry: str, runner: Mapping[str, str]) -> None:
        self.engine = engine
        self.customer = Customer()
        self._folder = folder
        self._registry = registry
        self._runner = runner
        self._commits = itertools.count(1)
        self._images: dict[str, str] = {}
        self._checkout = folder / "checkout"
        self._checkout.mkdir()
        shutil.copy(Path(__file__).with_suffix(".yml"), self._checkout / "compose.yaml")
        (self._checkout / "nginx.conf").write_text(NGINX)
        self._write_settings({"WEB": "first", "WORKER": "first"})
        self._copy("./")

    def release(self, *variables: str, **programs: str) -> None:
        """Push the image of a new commit, give it to some services or all, and name it in the server's `.env`."""
        image = f"{self._registry}/app:commit{next(self._commits)}"
        context = self._folder / "build"
        (context / "cgi-bin").mkdir(parents=True, exist_ok=True)
        for name, text in (PROGRAMS | programs | {"release": image}).items():
            (context / name).write_text(text)
            (context / name).chmod(0o755)
        (context / "Dockerfile").write_text("FROM shop\nCOPY . /app\n")
        for words in (("build", "-t", image, str(context)), ("push", image), ("rmi", image)):
            self.engine.cli(*words, timeout_s=300)
        self._images = {name: self.running(name.lower()) for name in self._images}
        self._images |= dict.fromkeys(variables or ("WEB", "WORKER"), image)
        self._write_settings(self._images)
        self._copy("compose.yaml")
        for name, value in self._images.items():
            self.ssh(f"sed -i 's|^{name}=.*|{name}={value}|' .env")

    def _write_settings(self, images: Mapping[str, str]) -> None:
        """Write the runner's `.env`, for deployments with `DOCKER_HOST=ssh://`."""
        settings = {**images, "FOLDER": f"{self._folder}/server/shop"}
        (self._checkout / ".env").write_text("".join(f"{name}={value}\n" for name, value in settings.items()))

    def _copy(self, path: str) -> None:
        subprocess.run(["rsync", "-ac", path, "server:shop/"], cwd=self._checkout, env=self._runner, check=True)

    def running(self, service: str) -> str:
        return str(self.engine.json(f"/containers/shop-{service}-1/json")["Config"]["Image"])

    def start(self, *words: str) -> subprocess.Popen[str]:
        """Start a command on the runner."""
        return subprocess.Popen(
            words, cwd=self._checkout, env=self._runner, text=True,
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        )  # fmt: skip

    def ssh(self, command: str, exit_code: int = 0, when_watching: Callable[[], None] = lambda: None) -> str:
        """Run a command in the server's folder, and return its output."""
        output = ""
        with self.start("ssh", "-S", "none", "server", f"cd shop && {command}") as process:
            for line in process.stdout or ():
                if line.startswith("Watching") and "Watching" not in output:
                    when_watching()
                output += line
        assert process.returncode == exit_code, output
        return output

    def query(self, statement: str, container: str = "shop-db-1") -> str:
        return self.engine.out("exec", container, "psql", "-Ath", "/tmp", "postgres", "-c", statement)

    def orders(self, container: str = "shop-db-1") -> set[int]:
        return set(map(int, self.query("select id from orders", container).split()))

    def await_orders(self) -> None:
        count = len(self.customer.acknowledged)
        self.engine.wait_for(lambda: len(self.customer.acknowledged) > count + 20, 60)

    @contextlib.contextmanager
    def measuring(self, what: str, results: dict[str, list[float]]) -> Iterator[None]:
        """Note for how long requests fail because of the block, and check that it loses no order."""
        self.await_orders()
        before_s = self.customer.failed_s
        starts = self._starts()
        yield
        self.await_orders()
        results.setdefault(what, []).append(self.customer.failed_s - before_s)
        acknowledged = set(self.customer.acknowledged)
        lost = acknowledged - self.orders()
        print(f"{what}: {results[what][-1]:.1f} s of failed requests, {len(lost)} of {len(acknowledged)} orders lost")
        assert not lost
        assert self._starts() == starts or COMPOSE_UP in what, "an unchanged service was restarted"

    def _starts(self) -> str:
        return self.engine.out("inspect", "--format={{.State.StartedAt}}", "shop-db-1", "shop-queue-1", "shop-proxy-1")

    def vanish(self) -> None:
        """Deploy with `DOCKER_HOST=ssh://`, and freeze the connection while the web service is stopped."""
        with self.start("ssh", "-MN", "server") as master:
            self.engine.wait_for(lambda: not subprocess.call(["ssh", "-qO", "check", "server"], env=self._runner))
            # Unlike a real runner, this one can see the server's Compose file, so it has to name its own with `-f`.
            with self.start(*UPGRADE.split(), "-p", "shop", "-f", "compose.yaml") as client:
                try:
                    next(line for line in client.stdout or () if re.search(r"shop-web-1\s+Recreated", line))
                    master.send_signal(signal.SIGSTOP)
                    assert self.ssh("docker upgrade --dry-run").startswith("Waiting for another")
                finally:
                    client.kill()
                    master.terminate()
                    master.send_signal(signal.SIGCONT)

    def restart_engine(self) -> None:
        self.engine.kill()
        self.engine.start()

    def undo_half_a_migration(self) -> None:
        """Run the commands that the messages print, and count the rows."""
        self.release(migrate=HALF_A_MIGRATION)
        before = set(self.customer.acknowledged)
        output = self.ssh(UPGRADE, 3)
        print(output[output.index("The upgrade of") :])
        assert "half" in self.query(r"\d orders")
        output = self.ssh(re.findall(r"`(docker rollback --with-data --to [^`]*)`", output)[0])
        print(output)
        self.await_orders()
        self.customer.has_left.set()
        acknowledged = set(self.customer.acknowledged)
        assert "half" not in self.query(r"\d orders") and before <= self.orders()
        self.ssh(re.findall(r"`(docker volume create [^`]*)`", output)[0].replace("VOLUME_OR_FOLDER", "shop_db"))
        self.ssh("docker run -d --name look -u nobody -v copy:/tmp shop postgres -D /tmp/db -k /tmp")
        self.engine.wait_for(
            lambda: not self.engine.cli("exec", "look", "pg_isready", "-h/tmp", check=False).returncode
        )
        taken_back = acknowledged - self.orders()
        assert taken_back and taken_back <= self.orders("look")
        print(f"The printed command has undone the migration. The {len(taken_back)} orders since then are in the copy.")


def deploy_all(shop: Shop, results: dict[str, list[float]]) -> None:
    for _ in range(GOOD_ROUNDS):
        for command in (COMPOSE_UP, UPGRADE):
            shop.release()
            with shop.measuring(f"a good release, {command}", results):
                shop.ssh(command)
    for what, variables, program in (
        ("a crashing worker with the web service", (), "worker"),
        ("a crashing worker alone", ("WORKER",), "worker"),
        ("a crashing web service", (), "web"),
    ):
        if program != "web":  # With Compose, that one would be down until somebody acts.
            shop.release(*variables, **{program: CRASH})
            with shop.measuring(f"{what}, {COMPOSE_UP}", results):
                shop.ssh(COMPOSE_UP)
            shop.release()
            shop.ssh(COMPOSE_UP)
        shop.release(*variables, **{program: CRASH})
        with shop.measuring(what, results):
            assert f"\n{program} has exited with code 1" in shop.ssh(UPGRADE, 3)
    shop.release()
    with shop.measuring("a vanished runner", results):
        shop.vanish()
    shop.release()
    with shop.measuring("a killed engine", results):
        assert "was interrupted" in shop.ssh(UPGRADE, 3, shop.restart_engine)
    shop.undo_half_a_migration()


def main() -> None:
    results: dict[str, list[float]] = {}
    fetch_sshd()
    archive = image_archive()
    with (
        tempfile.TemporaryDirectory() as folder,
        running_engine("--upgrade-observation=60", *sys.argv[1:]) as engine,
        standing_in(engine.name),
        running_registry(Path(folder, "registry")) as registry,
        running_sshd(engine, Path(folder, "server")) as runner,
    ):
        install_clients(engine)
        engine.post("/images/load?quiet=1", archive)
        shop = Shop(engine, Path(folder), registry.address, runner)
        shop.release()
        shop.ssh(COMPOSE_UP)
        threading.Thread(target=shop.customer.run, daemon=True).start()
        deploy_all(shop, results)
    compose_s, upgrade_s = (statistics.median(results[f"a good release, {how}"]) for how in (COMPOSE_UP, UPGRADE))
    print(f"A good release: {upgrade_s:.1f} s of failed requests, and {compose_s:.1f} s with Compose (medians)")
    assert upgrade_s <= 2 * compose_s
    assert max(map(max, results.values())) <= CRASH_GAP_S_MAX


if __name__ == "__main__":
    main()
