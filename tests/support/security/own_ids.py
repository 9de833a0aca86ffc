"""Runs containers with `userns=auto`."""

import os

from tests.support.engine import Engine

BASE = 1_900_000_000 + (int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw")) + 1) * (1 << 23)
"""The first id of the pool. Tests that run at the same time need pools of their own, because at a container's end an
engine aborts all FUSE connections that belong to its ids. The lowest ids are left to the tests of the guides."""
OWN = ("--security-opt", "userns=auto")


def shell(engine: Engine, script: str, *options: str) -> list[str]:
    """Run a script in a new container, and return the words of its output. Its commands may fail."""
    return engine.out("run", "--rm", *options, "busybox", "sh", "-c", f"{script}\ntrue").split()


def refusal(engine: Engine, *arguments: str) -> str:
    done = engine.cli(*arguments, check=False)
    assert done.returncode, done.stdout
    return done.stderr
