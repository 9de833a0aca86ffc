"""Builds trees that are deeper than a path can be long."""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

USER = 1000


def nest(depth: int, name: bytes) -> None:
    for _ in range(depth):
        with suppress(FileExistsError):
            os.mkdir(name)
            os.chown(name, USER, USER)
        os.chdir(name)


@contextmanager
def inside(root: Path) -> Iterator[None]:
    before = os.open(".", os.O_PATH)
    os.chdir(root)
    try:
        yield
    finally:
        os.fchdir(before)
        os.close(before)
