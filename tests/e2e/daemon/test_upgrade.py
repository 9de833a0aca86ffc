"""This engine can open the data root of release 0.1.0: its log, archive, views, keys, images and containers.

roots/0.1.0.tar.xz is the data root of an engine of that release: an imported image with a program that prints `hello`
and exits with 3, a container that ran it, one that never started, a network and a volume.
"""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.engine import Engine

pytestmark = pytest.mark.root
ROOT = Path(__file__).parent / "roots" / "0.1.0.tar.xz"


@pytest.fixture(scope="module")
def engine() -> Iterator[Engine]:
    engine = Engine()
    try:
        engine.data_root.mkdir(parents=True)
        subprocess.run(["tar", "--numeric-owner", "-xJf", str(ROOT), "-C", str(engine.data_root)], check=True)
        engine.start()
        yield engine
    except BaseException:
        print(engine.log_tails())
        raise
    finally:
        engine.close()


def test_everything_that_was_there_is_there(engine: Engine) -> None:
    """SYS-20, WIN-21: in the data root that a release wrote."""
    output = engine.out("ps", "-a", "--format", "{{.Names}} {{.Image}} {{.Status}}").splitlines()
    assert [line.split()[:3] for line in output] == [
        ["waiting", "hello:1", "Created"],
        ["greeter", "hello:1", "Exited"],
    ]
    images = engine.out("images", "--format", "{{.Repository}}:{{.Tag}}").splitlines()
    assert sorted(images) == ["greeter:latest", "hello:1"]
    assert engine.json("/networks/site")["IPAM"]["Config"][0]["Subnet"] == "10.77.0.0/24"
    assert engine.out("volume", "ls", "-q") == "data"


def test_a_container_runs_as_it_did(engine: Engine) -> None:
    assert "PASSWORD=secret" in engine.json("/containers/greeter/json")["Config"]["Env"]
    before = engine.out("logs", "greeter").count("hello")
    started = engine.cli("start", "-a", "greeter", check=False)
    assert (started.returncode, started.stdout) == (3, "hello\n")
    assert engine.out("logs", "greeter").count("hello") == before + 1


def test_its_history_is_explained_and_verified(engine: Engine) -> None:
    assert "its own program ended with exit code 3" in engine.replay("why", "greeter").stdout
    assert "created as 'greeter' from hello:1" in engine.replay("why", "--all", "greeter").stdout
    verified = engine.replay("verify")
    assert (verified.returncode, verified.stdout.partition(":")[0]) == (0, "whole"), verified.stdout + verified.stderr
