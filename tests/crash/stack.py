"""A real application on three managers and a worker, which fail under load: `make trial NAME=applications PART=stack`.

The shop of stack.yml is deployed, updated, rolled back, scaled and drained; engines are killed and hosts are cut off.
No request may fail during the updates, every acknowledged order must be in the database, the containers must be
exactly the tasks that were asked for, and removing the stack must leave nothing.
"""

import contextlib
import subprocess
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.support.images import busybox_layer, image_of, layer_of
from tests.support.services import OUTSIDE, add_client, ask, container, remove_all, running
from tests.support.swarm import Hosts, node_id, running_hosts

PACKAGES = Path(__file__).parents[2] / ".tools/shop"
FETCH = r"""apt-cache depends --recurse --important nginx redis-server postgresql |
  grep -E '^(lib|zlib|nginx$|redis|tzdata$|postgresql-(client-)?[0-9])' | grep -vE 'llvm|z3|perl|l10n' |
  xargs apt-get -qq -o APT::Sandbox::User=root download
for each in *.deb; do dpkg-deb -x $each root; done
cd root; ln -s $(ls -d usr/lib/postgresql/*/bin) pg
for each in lib lib64; do [ -e $each ] || ln -s usr/$each; done
tar -cf ../layer.tar --exclude=doc --exclude=man --exclude=locale --exclude=bitcode --exclude=gconv *"""
NGINX = """daemon off; pid /tmp/pid; events {} http { access_log off; resolver 127.0.0.11; server {
  location = / { return 200 "$hostname $remote_addr"; }
  location /cgi-bin/ { set $api api; proxy_pass http://$api; } } }"""
ORDER = r"""#!/bin/sh
printf 'Content-Type: text/plain\r\n\r\n%s' $(redis-cli -h queue sadd orders $QUERY_STRING)"""
REQUESTS = 10_000
"""Updates are repeated until they have seen this many."""


def image_archive() -> bytes:
    """Return the image `shop`, with Debian's nginx, Redis and PostgreSQL."""
    if not (PACKAGES / "layer.tar").exists():
        PACKAGES.mkdir(exist_ok=True)
        subprocess.run(["sh", "-ec", FETCH], cwd=PACKAGES, check=True)
    layers = (PACKAGES / "layer.tar").read_bytes(), busybox_layer(), layer_of({"var/lib/nginx": None})
    return image_of(*layers, compress="none", Env=["PATH=/pg:/bin:/usr/bin:/usr/sbin"]).docker_archive("shop:latest")


def load_image(hosts: Hosts) -> None:
    archive = image_archive()
    for engine in hosts.engines:
        engine.post("/images/load?quiet=1", archive)


class Shop:
    def __init__(self, hosts: Hosts) -> None:
        self.hosts = hosts
        self.data = hosts[1]
        self.replicas = {"front": 3, "api": 4, "queue": 1, "worker": 2, "db": 1}

    def deploy(self) -> None:
        manager = self.data
        manager.cli("node", "update", "--label-add", "data=yes", node_id(manager))
        for kind, name, data in (
            ("secret", "password", "hush"),
            ("config", "nginx.conf", NGINX),
            ("config", "order", ORDER),
        ):
            manager.cli(kind, "create", name, "-", data=data)
        manager.cli("stack", "deploy", "-c", str(Path(__file__).with_suffix(".yml")), "shop")
        self.settle("deployed")

    def settle(self, what: str) -> None:
        def is_exact() -> bool:
            expected = [
                container(task)
                for name, count in self.replicas.items()
                for task in running(self.data, f"shop_{name}", count)
            ]
            return sorted(expected) == sorted(
                row["Id"] for engine in self.hosts.engines for row in engine.json("/containers/json")
            )

        self.data.wait_for(is_exact, 60)
        print(time.strftime("%X"), what, flush=True)

    def update(self) -> None:
        for arguments, state in ((["--force"], "completed"), (["--args", "false"], "rollback_completed")):
            self.data.cli("service", "update", "-d", *arguments, "shop_front")
            self.data.wait_for(
                lambda: self.data.json("/services/shop_front").get("UpdateStatus", {}).get("State") == state, 60
            )
            self.settle(state)

    def suffer(self) -> None:
        hosts, manager = self.hosts, self.data
        self.replicas["front"] = 4
        manager.cli("service", "scale", "-d", "shop_front=4")
        for availability, self.replicas["api"] in (("drain", 3), ("active", 4)):
            manager.cli("node", "update", "--availability", availability, node_id(hosts[2]))
            self.settle(availability)
        for engine in (hosts[3], hosts.leader()):
            hosts.cut(engine)
            running(hosts[2 if engine is manager else 1], "shop_api", 3, without=node_id(engine))
            hosts.mend(engine)
            self.settle(f"{hosts.address(engine)} was cut off")
        for engine, service in ((hosts.leader(), "shop_db"), (hosts[3], "shop_worker")):
            manager.cli("service", "update", "-d", "--force", service)
            engine.kill()
            engine.start()
            manager.wait_for(lambda: "CompletedAt" in manager.json(f"/services/{service}").get("UpdateStatus", {}), 60)
            self.settle(f"{hosts.address(engine)} was killed during an update of {service}")

    def under_load(self, work: Callable[[], None], path: str, pause_s: float) -> list[list[str]]:
        """Ask all nodes in turn during the work. Return the answers."""
        answers: list[list[str]] = []
        with ThreadPoolExecutor(1) as pool:
            done = pool.submit(work)
            while not done.done():
                entry = self.hosts.address(self.hosts[len(answers) % 4])
                answers.append(ask(self.hosts.switch, entry, 8080, f"{path}?{len(answers)}"))
                time.sleep(pause_s)
            done.result()
        return answers

    def stored(self) -> set[int]:
        name = container(running(self.data, "shop_db", 1)[0])
        return set(
            map(int, self.data.out("exec", name, "psql", "-Ath", "/tmp", "postgres", "-c", "table orders").split())
        )


def main() -> None:
    with running_hosts(4) as hosts:
        load_image(hosts)
        hosts.make_swarm(3)
        add_client(hosts)
        shop, answers = Shop(hosts), []
        shop.deploy()
        while len(answers) < REQUESTS:
            answers += shop.under_load(shop.update, "/", 0)
        lost = sum(answer[1:] != [OUTSIDE] for answer in answers)
        print(f"{lost} of {len(answers)} requests were lost during updates", flush=True)
        answers = shop.under_load(shop.suffer, "/cgi-bin/order", 0.1)
        accepted = {number for number, answer in enumerate(answers) if answer == ["1"]}
        with contextlib.suppress(AssertionError):
            shop.data.wait_for(lambda: accepted <= shop.stored())
        missing = accepted - shop.stored()
        assert not missing, (sorted(missing), shop.data.cli("service", "logs", "-n9", "shop_worker", check=False))
        print(f"{len(accepted)} of {len(answers)} orders were acknowledged, and all of those are in the database")
        shop.data.cli("stack", "rm", "shop")
        remove_all(shop.data, *hosts.engines)
        assert accepted
        assert not lost


if __name__ == "__main__":
    main()
