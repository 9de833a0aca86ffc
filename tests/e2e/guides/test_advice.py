"""What the engine tells people to do, followed literally on a host that has data."""

import json
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.clients.compose import Project, install_plugin
from tests.support.engine import Engine, run_ishmaeld, running_engine

pytestmark = [pytest.mark.root, pytest.mark.slow]


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Project]:
    """A project whose database has 100 rows in an anonymous volume, as for an image's `VOLUME`."""
    sleeper = {"image": "busybox", "command": "sleep 999", "stop_signal": "KILL"}
    db = {"volumes": ["/data"], "environment": ["A=1"], "network_mode": "container:vpn", "depends_on": ["vpn"]}
    services = {"vpn": sleeper | {"container_name": "vpn"}, "db": sleeper | db}
    with running_engine() as engine:
        install_plugin(engine)
        project = Project(engine, tmp_path).write(compose=json.dumps({"services": services}))
        project("up", "-d")
        project("exec", "db", "sh", "-c", "seq 100 >/data/rows")
        yield project


def warning(engine: Engine, part: str) -> str:
    """Wait for the warning that has this text."""
    return str(engine.wait_for(lambda: [text for text in engine.json("/info")["Warnings"] or () if part in text])[0])


def follow(shop: Project, advice: str) -> None:
    """Run the command of the advice, and check that the database has its rows and a network."""
    (arguments,) = re.findall(r"`docker compose (.+?)`", advice)
    shop(*arguments.split())
    assert shop("exec", "db", "grep", "-c", ".", "/data/rows") == "100"
    assert "eth0" in shop("exec", "db", "cat", "/proc/net/dev")


def test_a_container_without_its_key_is_replaced_with_its_data(shop: Project) -> None:
    shop("stop")
    shop.engine.stop()
    for path in shop.engine.data_root.glob("keys.db*"):
        path.unlink()
    shop.engine.start()
    follow(shop, warning(shop.engine, "keys.db lacks"))


def test_a_container_without_its_layer_is_replaced_with_its_data(shop: Project) -> None:
    shop("stop", "db")
    shutil.rmtree(shop.engine.data_root / "rootfs" / shop("ps", "-aq", "db") / "upper")
    follow(shop, shop.run("start", "db").stderr)


def test_a_container_whose_network_has_lost_its_owner_is_replaced_with_its_data(shop: Project) -> None:
    shop.engine.cli("rm", "-f", "vpn")
    follow(shop, warning(shop.engine, "removed container"))


def test_a_copy_of_a_data_root_is_not_told_how_to_run_beside_the_original(engine: Engine) -> None:
    """With another id, it would kill the original's containers, and start them again on the same folders."""
    second = Engine("--bridge=none", beside=engine)
    try:
        second.data_root.mkdir()
        shutil.copy(engine.data_root / "engine-id", second.data_root)
        (second.data_root / "events.db").touch()
        refusal = run_ishmaeld(*second.arguments, prefix=("nsenter", f"--net=/run/netns/{second.name}")).stderr
    finally:
        for file in (second.data_root / "engine-id", second.exec_root / "engine.id"):
            file.unlink(missing_ok=True)
        second.close()
    assert "give a second engine an empty data root" in refusal


def test_the_advice_for_a_full_disk_leaves_stopped_containers(tmp_path: Path) -> None:
    (config := tmp_path / "daemon.json").write_text(json.dumps({"disk": {"keep-free": "99%"}}))
    with running_engine(f"--config-file={config}") as engine:
        engine.cli("run", "--name", "notes", "busybox", "sh", "-c", "echo precious >/notes")
        for arguments in re.findall(r"`docker (.+?)`", warning(engine, "less than keep-free")):
            engine.cli(*arguments.split(), data="y\n")
        assert "precious" in engine.out("cp", "notes:/notes", "-")


def test_the_advice_of_erase_forgets_that_container_and_no_other_removal(engine: Engine) -> None:
    install_cli_plugins(engine)
    container_id = engine.out("create", "--name", "leaky", "-e", "PASSWORD=hush", "busybox", "true")
    refusal = run_ishmaeld("erase", "--data-root", str(engine.data_root), container_id).stderr
    engine.cli("rm", "leaky")
    engine.cli("volume", "rm", engine.out("volume", "create", "precious"))
    (arguments,) = re.findall(r"`docker (.+?)`", refusal)
    engine.cli(*arguments.replace("NAME", "leaky").split())
    kept = engine.out("undo", "--list")
    assert ("leaky" in kept, "precious" in kept) == (False, True)
