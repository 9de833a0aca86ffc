"""Runs commands that must fail."""

from tests.support.engine import Engine
from tests.support.services import tasks


def refusal(engine: Engine, *arguments: str) -> str:
    done = engine.cli(*arguments, check=False)
    assert done.returncode
    return done.stderr


def error_of(node: Engine, service: str) -> str:
    return node.wait_for(lambda: next(filter(None, (task["Status"].get("Err") for task in tasks(node, service))), ""))
