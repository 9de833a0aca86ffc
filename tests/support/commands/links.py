"""Starts containers on the default bridge."""

from tests.support.engine import Engine

SLEEP = ("busybox", "sleep", "1000")


def run(engine: Engine, name: str, *options: str) -> None:
    engine.cli("run", "-d", "--name", name, *options, *SLEEP)


def address(engine: Engine, name: str) -> str:
    ip_address = engine.json(f"/containers/{name}/json")["NetworkSettings"]["Networks"]["bridge"]["IPAddress"]
    assert isinstance(ip_address, str)
    return ip_address
