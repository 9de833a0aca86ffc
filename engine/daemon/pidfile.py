"""The pidfile: one engine per file.

A lock would be safer, but other tools read dockerd's pidfile as a number, and init scripts write only that. So the rule
is moby's (pkg/pidfile): if the file has the pid of another living process, the start is refused.
"""

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

from engine.config.daemon import ConfigError


@contextlib.contextmanager
def pidfile(path: str) -> Iterator[None]:
    """Hold the pidfile while the block runs; the path is "" for none.

    Raises:
        ConfigError: A living process holds it, or it cannot be written.
    """
    if not path:
        yield
        return
    file = Path(path)
    _refuse_if_alive(file)
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(str(os.getpid()))
    except OSError as error:
        advice = ": the engine needs to be started with root privileges, or with --rootless" if os.geteuid() else ""
        raise ConfigError(f"cannot write the pidfile {file}: {(error.strerror or '').lower()}{advice}") from error
    try:
        yield
    finally:
        if _read(file) == os.getpid():
            file.unlink(missing_ok=True)


def _refuse_if_alive(file: Path) -> None:
    pid = _read(file)
    if pid > 0 and pid != os.getpid() and _is_alive(pid):
        raise ConfigError(
            f"failed to start daemon, ensure docker is not running or delete {file}: "
            f"process with PID {pid} is still running"
        )


def _read(file: Path) -> int:
    try:
        return int(file.read_text().strip() or "0")
    except OSError, ValueError:
        return 0


def _is_alive(pid: int) -> bool:
    """Whether the process is alive. Zombies are not."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return False
    return fields[0] not in ("Z", "X")
