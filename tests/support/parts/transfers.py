"""Pulls and pushes through the reactor of images."""

from typing import Any

import trio

from engine.aggregates.decider import Recorded
from tests.support.images import layer_of
from tests.support.served_engine import TestEngine


async def ignore(_message: object) -> None:
    await trio.lowlevel.checkpoint()


BASE = layer_of({"bin": None, "bin/sh": b"#!" + bytes(300_000)})
TOP = layer_of({"etc": None, "etc/motd": b"hello\n"})


def pull(name: str, tag: str = "latest", **query: str) -> str:
    rest = "".join(f"&{key}={value}" for key, value in query.items())
    return f"/images/create?fromImage={name}" + (f"&tag={tag}" if tag else "") + rest


def words(lines: list[dict[str, Any]]) -> list[tuple[str, str]]:
    """Return (id, status), each once, in order."""
    return list(dict.fromkeys((line.get("id", ""), line["status"]) for line in lines if "status" in line))


def history(engine: TestEngine, kind: str) -> list[Recorded]:
    application = engine.store.log
    return [recorded for recorded in application.read(0, 10_000) if recorded.kind == kind]


async def once(data: bytes) -> Any:
    yield data


REPOSITORY = "127.0.0.1:5000/app"


async def push(engine: TestEngine, name: str = REPOSITORY, tag: str = "latest") -> list[dict[str, Any]]:
    return await engine.lines("POST", f"/images/{name}/push" + (f"?tag={tag}" if tag else ""))
