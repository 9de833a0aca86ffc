"""Each node of a swarm is drained, rebooted and reactivated, and no request is lost: the trial `applications`."""

import itertools
import json
import shutil
import subprocess
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from tests.support.engine import Engine
from tests.support.services import HEALTHY, add_client, ask, create, running
from tests.support.swarm import Hosts, node_id, nodes, running_hosts

NODES, MANAGERS = 5, 3
SERVICES = {"single": (1, 8081), "five": (5, 8085)}
"""The replicas and the port of each."""
STEP_S_MAX = 180


class Client:
    """Asks the nodes in turn for each service, except the one that is drained."""

    def __init__(self, hosts: Hosts) -> None:
        self._hosts = hosts
        self.drained: Engine | None = None
        self.done = threading.Event()
        self.sent: Counter[str] = Counter()
        self.lost: list[str] = []

    def run(self, service: str) -> None:
        for engine in itertools.cycle(self._hosts.engines):
            if self.done.wait(0.03):
                return
            if engine is not self.drained:
                self.sent[service] += 1
                if not ask(self._hosts.switch, self._hosts.address(engine), SERVICES[service][1]):
                    self.lost.append(f"{time.strftime('%T')} {service} at {engine.hostname}")


def reboot(hosts: Hosts, engine: Engine) -> None:
    """Stop an engine, take everything that a boot loses from its host, and start it again."""
    engine.stop()
    engine.end_supervisor()
    hosts.cut(engine)
    engine.in_namespace("nft", "flush", "ruleset")
    for link in json.loads(engine.in_namespace("ip", "-json", "link").stdout):
        if link["ifname"] not in ("lo", "eth0"):
            engine.in_namespace("ip", "link", "delete", link["ifname"], check=False)
    subprocess.run(["umount", "--quiet", engine.exec_root / "tasks"], check=False)
    shutil.rmtree(engine.exec_root)
    time.sleep(5)
    hosts.mend(engine)
    engine.start()


def wait_until_serving(hosts: Hosts, engine: Engine) -> None:
    address = hosts.address(engine)
    engine.wait_for(lambda: all(ask(hosts.switch, address, port) for _, port in SERVICES.values()), STEP_S_MAX)


def maintain(hosts: Hosts, engine: Engine, client: Client) -> None:
    manager = hosts[1] if engine is hosts[0] else hosts[0]
    node, began = node_id(engine), time.monotonic()

    def is_drained() -> bool:
        time.sleep(0.2)
        return manager.out("node", "inspect", "-f", "{{.Status.Message}}", node).startswith("drained")

    def is_back() -> bool:
        time.sleep(0.2)
        states = [(row["Status"]["State"], row.get("ManagerStatus", {}).get("Reachability")) for row in nodes(manager)]
        return Counter(states) == {("ready", "reachable"): MANAGERS, ("ready", None): NODES - MANAGERS}

    client.drained = engine
    manager.cli("node", "update", "--availability", "drain", node)
    manager.wait_for(is_drained, STEP_S_MAX)
    assert engine.json("/containers/json") == []
    print(f"{time.strftime('%T')} {engine.hostname} is drained after {time.monotonic() - began:.1f} s", flush=True)
    reboot(hosts, engine)
    manager.wait_for(is_back, STEP_S_MAX)
    manager.cli("node", "update", "--availability", "active", node)
    client.drained = None
    print(f"{time.strftime('%T')} {engine.hostname} is active again", flush=True)
    time.sleep(3)


def main() -> None:
    with running_hosts(NODES, named=True) as hosts, ThreadPoolExecutor(len(SERVICES)) as threads:
        for engine in hosts.engines:
            engine.load_busybox()
        hosts.make_swarm(MANAGERS)
        add_client(hosts)
        for name, (replicas, port) in SERVICES.items():
            flags = ("--replicas", str(replicas), "-p", f"{port}:80", "--update-order", "start-first")
            create(hosts[0], name, *flags, *HEALTHY)
            running(hosts[0], name, replicas)
        for engine in hosts.engines:
            wait_until_serving(hosts, engine)
        client = Client(hosts)
        loads = [threads.submit(client.run, name) for name in SERVICES]
        try:
            for engine in hosts.engines:
                maintain(hosts, engine, client)
        finally:
            client.done.set()
        for load in loads:
            load.result()
        print(f"{len(client.lost)} requests were lost of {dict(client.sent)}", *client.lost, sep="\n")
        assert not client.lost


if __name__ == "__main__":
    main()
