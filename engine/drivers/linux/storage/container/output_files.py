"""Lists the files of a container's log, and deletes rotated ones. Blocking.

The copier rotates meanwhile: it renames `x.2` to `x.3`, then `x.1` to `x.2`, then `x` to `x.1`, and may compress that.
Readers stop at the first missing number, so files are deleted from the highest number down.
"""

import contextlib
import os

from engine.drivers.interfaces.storage import OutputFiles, RotatedFile


def list_output(log_path: str) -> OutputFiles:
    """Return the files of a log; none if it does not exist."""
    rotated = []
    for path in _rotated_paths(log_path):
        with contextlib.suppress(FileNotFoundError):
            status = os.lstat(path)
            rotated.append(RotatedFile(size=status.st_size, written_at=status.st_mtime_ns))
    current_bytes = 0
    with contextlib.suppress(FileNotFoundError):
        current_bytes = os.lstat(log_path).st_size
    return OutputFiles(current_bytes=current_bytes, rotated=tuple(rotated))


def discard_rotated(log_path: str, count: int) -> list[int]:
    """Delete the oldest rotated files, and return their sizes."""
    sizes = []
    for _ in range(count):
        for oldest in _rotated_paths(log_path)[:1]:  # Listed again, because a rotation changes all names.
            with contextlib.suppress(FileNotFoundError):
                size = os.lstat(oldest).st_size
                os.unlink(oldest)
                sizes.append(size)
    return sizes


def _rotated_paths(log_path: str) -> list[str]:
    """Return the rotated files, oldest first, without one that is being compressed."""
    folder, current = os.path.split(log_path)
    try:
        names = set(os.listdir(folder))
    except FileNotFoundError:
        return []
    numbered = []
    for name in names:
        number = name.removeprefix(f"{current}.").removesuffix(".gz")
        if name.startswith(current) and number.isdecimal() and f"{name}.gz.new" not in names:
            numbered.append((int(number), f"{folder}/{name}"))
    return [path for _, path in sorted(numbered, reverse=True)]
