"""Runs this engine, gives it one object of each kind, and stores its data root as VERSION.tar.xz."""

import subprocess
from pathlib import Path

import trio

from engine.aggregates.catalog import ALL_DECIDERS
from engine.eventlog.archive.archiver import Archiver, Policy
from engine.eventlog.write.application import Application
from engine.lib.clock import SystemClock
from engine.version import ENGINE_VERSION
from tests.support.engine import Engine

FOLDER = Path(__file__).parent


def import_hello(engine: Engine) -> None:
    """Create the image hello:1."""
    program, layer = engine.root / "hello", engine.root / "hello.tar"
    subprocess.run(["cc", "-nostdlib", "-static", "-s", "-o", program, FOLDER / "hello.s"], check=True)
    subprocess.run(["tar", "-cf", layer, "-C", engine.root, "hello"], check=True)
    engine.cli("import", "--change", 'CMD ["/hello"]', str(layer), "hello:1")


def create_objects(engine: Engine) -> None:
    import_hello(engine)
    engine.cli("network", "create", "--subnet", "10.77.0.0/24", "site")
    engine.cli("volume", "create", "data")
    options = ("--network", "site", "--volume", "data:/data", "--env", "PASSWORD=secret")
    assert engine.cli("run", "--name", "greeter", *options, "hello:1", check=False).returncode == 3
    engine.cli("commit", "greeter", "greeter")
    engine.cli("create", "--name", "waiting", "hello:1")

    # The node's certificate has to stay valid for as long as the tests use this root.
    engine.cli("swarm", "init", "--advertise-addr", "192.0.2.2", "--cert-expiry", "87600h")
    engine.cli("secret", "create", "token", "-", data="a secret")
    engine.cli("config", "create", "settings", "-", data="a setting")
    options = ("--replicas", "0", "--secret", "token", "--config", "settings", "--restart-condition", "none")
    engine.cli("service", "create", "--detach", "--no-resolve-image", "--name", "greeters", *options, "hello:1")


async def archive_oldest_events(data_root: Path) -> None:
    """Write small segments. A running engine would wait for tens of thousands of events."""
    clock = SystemClock()
    async with Application(data_root, deciders=ALL_DECIDERS, clock=clock).running() as application:
        policy = Policy(kept_events=10, segment_events=20)
        await Archiver(application, data_root / "events.db", policy, clock).run_once()


def main() -> None:
    target = FOLDER / f"{ENGINE_VERSION}.tar.xz"
    if target.exists():
        raise SystemExit(f"{target} exists, and the data root of a release never changes")
    engine = Engine()
    engine.hostname = "pequod"
    try:
        engine.add_uplink()
        engine.start()
        create_objects(engine)
        engine.stop()
        trio.run(archive_oldest_events, engine.data_root)
        pack = ["tar", "--numeric-owner", "--exclude=./reserve", "-cJf", target, "-C", engine.data_root, "."]
        subprocess.run(pack, check=True)
    finally:
        engine.close()
    print(target)


if __name__ == "__main__":
    main()
