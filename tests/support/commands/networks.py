"""Starts web servers on a real engine's networks."""

from tests.support.engine import Engine

SERVE = "mkdir -p /www; echo page of $(hostname) > /www/index.html; httpd -f -p 80 -h /www"


def serve(engine: Engine, name: str, *options: str) -> None:
    """Run a web server that returns `page of NAME`."""
    engine.cli("run", "-d", "--name", name, "--hostname", name, *options, "busybox", "sh", "-c", SERVE)
    engine.wait_for(lambda: engine.cli("exec", name, "wget", "-qO-", "http://127.0.0.1/", check=False).returncode == 0)


def address(engine: Engine, name: str, network: str = "bridge") -> str:
    ip_address = engine.json(f"/containers/{name}/json")["NetworkSettings"]["Networks"][network]["IPAddress"]
    assert isinstance(ip_address, str)
    return ip_address
