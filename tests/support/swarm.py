"""Several engines on hosts of one network: each in its own namespace, connected to a switch in another one."""

import contextlib
import json
import secrets
import subprocess
from collections.abc import Iterator
from typing import Any

from tests.support.engine import Engine

PREFIX = "10.99.7"


class Hosts:
    """`hosts[0]` is the engine at 10.99.7.1, and so on."""

    def __init__(self, count: int, *flags: str) -> None:
        self.switch = f"ishmael-switch-{secrets.token_hex(3)}"
        _run("ip", "netns", "add", self.switch)
        self._on_switch("ip", "link", "add", "br0", "type", "bridge")
        self._on_switch("ip", "link", "set", "br0", "up")
        self.engines: list[Engine] = []
        self._moved: dict[str, str] = {}
        for number in range(1, count + 1):
            engine = Engine(*flags)
            self.engines.append(engine)
            port = f"port{number}"
            _run("ip", "link", "add", port, "netns", self.switch, "type", "veth", "peer", "eth0", "netns", engine.name)
            self._on_switch("ip", "link", "set", port, "master", "br0", "up")
            engine.in_namespace("ip", "address", "add", f"{PREFIX}.{number}/24", "dev", "eth0")
            engine.in_namespace("ip", "link", "set", "eth0", "up")

    def __getitem__(self, number: int) -> Engine:
        return self.engines[number]

    def address(self, engine: Engine) -> str:
        return self._moved.get(engine.name) or f"{PREFIX}.{self.engines.index(engine) + 1}"

    def move(self, engine: Engine, number: int) -> None:
        """Give a host another IPv4 address."""
        engine.in_namespace("ip", "address", "delete", f"{self.address(engine)}/24", "dev", "eth0")
        self._moved[engine.name] = f"{PREFIX}.{number}"
        engine.in_namespace("ip", "address", "add", f"{self.address(engine)}/24", "dev", "eth0")

    def cut(self, engine: Engine) -> None:
        """Disconnect a host."""
        self._on_switch("ip", "link", "set", f"port{self.engines.index(engine) + 1}", "down")

    def mend(self, engine: Engine) -> None:
        self._on_switch("ip", "link", "set", f"port{self.engines.index(engine) + 1}", "up")

    @contextlib.contextmanager
    def partition(self, *side: Engine, one_way: bool = False) -> Iterator[None]:
        """Drop all packets between some hosts and the others. With `one_way`, only those to these hosts."""
        others = [engine for engine in self.engines if engine not in side]
        deaf = dict.fromkeys(side, others) | ({} if one_way else dict.fromkeys(others, side))
        with contextlib.ExitStack() as mend:
            for engine, senders in deaf.items():
                mend.enter_context(dropping(engine, f"ip saddr {{ {', '.join(map(self.address, senders))} }}"))
            yield

    def _on_switch(self, *command: str) -> None:
        _run("ip", "netns", "exec", self.switch, *command)

    def close(self) -> None:
        for engine in self.engines:
            with contextlib.suppress(Exception):
                engine.close()
        _run("ip", "netns", "delete", self.switch)

    # -- swarms --------------------------------------------------------------------------------------------------------

    def join(self, engine: Engine, role: str, by: Engine) -> None:
        """Let an engine join the swarm of another one."""
        token = by.out("swarm", "join-token", "-q", role)
        engine.cli("swarm", "join", "--token", token, f"{self.address(by)}:2377")

    def make_swarm(self, managers: int) -> None:
        """Create a swarm of all engines: the first ones are managers, the others workers."""
        first = self.engines[0]
        first.cli("swarm", "init")
        for number, engine in enumerate(self.engines[1:], 1):
            self.join(engine, "manager" if number < managers else "worker", first)

    def leader(self, *among: Engine) -> Engine:
        """Return the leader, according to the first of these engines that responds."""
        for engine in among or self.engines:
            for node in nodes(engine):
                if node.get("ManagerStatus", {}).get("Leader"):
                    address = node["ManagerStatus"]["Addr"].partition(":")[0]
                    return next(engine for engine in self.engines if self.address(engine) == address)
        raise AssertionError("there is no leader")


@contextlib.contextmanager
def dropping(engine: Engine, match: str) -> Iterator[None]:
    """Drop the packets to a host that match an nftables expression."""
    chain = f"chain input {{ type filter hook input priority -10; {match} drop; }}"
    engine.in_namespace("nft", f"table ip partition {{ {chain}; }}")
    try:
        yield
    finally:
        engine.in_namespace("nft", "delete table ip partition")


def nodes(engine: Engine) -> list[dict[str, Any]]:
    status, body = engine.request("GET", "/nodes")
    return json.loads(body) if status == 200 else []


def node_id(engine: Engine) -> str:
    return str(engine.json("/info")["Swarm"]["NodeID"])


@contextlib.contextmanager
def running_hosts(count: int, *flags: str, named: bool = False) -> Iterator[Hosts]:
    """Start the engines, and yield them. With `named`, their hosts are called host1, host2 and so on."""
    hosts = Hosts(count, *flags)
    try:
        for number, engine in enumerate(hosts.engines, 1):
            engine.hostname = f"host{number}" if named else ""
            engine.start()
        yield hosts
    except BaseException:
        for engine in hosts.engines:
            print(f"== {hosts.address(engine)}\n{engine.log_tails()}")
        raise
    finally:
        hosts.close()


def _run(*command: str) -> None:
    subprocess.run(command, check=True, capture_output=True, timeout=60)
