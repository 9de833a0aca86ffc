"""A stack of many services is updated at once with `start-first`, and loses no request: the trial `applications`."""

import json
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.support.engine import Engine
from tests.support.services import WEB, add_client, ask, running
from tests.support.swarm import running_hosts

SERVICES = 60
REPLICAS, NODES, PORT = 5, 5, 8080
UPDATE_S_MAX = 900


def deploy(manager: Engine, version: int) -> None:
    """Return when all tasks have the version."""
    service = {
        "image": "busybox",
        "command": ["sh", "-c", WEB.replace("$", "$$")],
        "environment": {"VERSION": str(version)},
        "deploy": {"replicas": REPLICAS, "update_config": {"order": "start-first", "monitor": "1s"}},
    }
    services = {f"s{number}": service for number in range(SERVICES)} | {"s0": service | {"ports": [f"{PORT}:80"]}}
    network = {"ipam": {"config": [{"subnet": "10.50.0.0/20"}]}}
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "stack.yml")
        path.write_text(json.dumps({"version": "3.8", "services": services, "networks": {"default": network}}))
        manager.cli("stack", "deploy", "--resolve-image", "never", "-c", str(path), "many", timeout_s=UPDATE_S_MAX)

    def is_done() -> bool:
        time.sleep(1)
        return all(
            service["ServiceStatus"]["RunningTasks"] == REPLICAS
            and (version == 1 or service.get("UpdateStatus", {}).get("State") == "completed")
            for service in manager.json("/services?status=1")
        )

    manager.wait_for(is_done, UPDATE_S_MAX)


def cpu_s(engines: list[Engine]) -> float:
    return sum(time.clock_gettime(~engine.process.pid << 3 | 2) for engine in engines)  # as clock_getcpuclockid(3)


def main() -> None:
    with running_hosts(NODES) as hosts, ThreadPoolExecutor(1) as updater:
        for engine in hosts.engines:
            engine.load_busybox()
        hosts.make_swarm(3)
        add_client(hosts)
        deploy(hosts[0], 1)
        running(hosts[0], "many_s0", REPLICAS)
        for engine in hosts.engines:
            engine.wait_for(lambda: all(ask(hosts.switch, hosts.address(engine), PORT) for _ in range(REPLICAS)), 60)
        started_at, used_s, answers = time.monotonic(), cpu_s(hosts.engines), []
        update = updater.submit(deploy, hosts[0], 2)
        while not update.done():
            answers.append(ask(hosts.switch, hosts.address(hosts[len(answers) % NODES]), PORT))
            time.sleep(0.05)
        update.result()
        each_s = (cpu_s(hosts.engines) - used_s) / (SERVICES * REPLICAS)
        print(f"{time.monotonic() - started_at:.0f} s; {each_s:.2f} s of the engines' CPU time for each replacement")
        print(f"{answers.count([])} of {len(answers)} requests were lost")
        assert all(answers)


if __name__ == "__main__":
    main()
