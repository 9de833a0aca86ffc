"""Reads files of a tree for the engine, as JSON data. Standard library only, because workers import it."""

import base64
import os
from collections.abc import Iterable

from engine.drivers.linux.sandbox.protocol import TaskError
from engine.drivers.linux.storage.tree.rooted import Root

READ_BYTES_MAX = 64 << 20
PRELOAD_BYTES_MAX = 64 << 10


def read_file(root: Root, path: str, offset: int = 0, length: int = 0) -> str | None:
    """Return a file's content in base64, or None if it is no readable regular file. A `length` of 0 reads all."""
    try:
        fd = root.open(root.resolve(os.fsencode(path)), os.O_RDONLY)
    except OSError:
        return None
    with open(fd, "rb") as file:
        if not length and os.fstat(fd).st_size - offset > READ_BYTES_MAX:
            raise TaskError("invalid", f"{path} is larger than {READ_BYTES_MAX} bytes")
        file.seek(offset)
        return base64.b64encode(file.read(length or READ_BYTES_MAX)).decode()


def read_small_files(root: Root, paths: Iterable[str]) -> dict[str, str | None]:
    """Return the result of `read_file` by path. Files larger than PRELOAD_BYTES_MAX are left out."""
    contents = {path: read_file(root, path, length=PRELOAD_BYTES_MAX + 1) for path in paths}
    return {path: data for path, data in contents.items() if len(base64.b64decode(data or "")) <= PRELOAD_BYTES_MAX}
