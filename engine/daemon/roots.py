"""The data root and the exec root: ownership, permissions, and locks that allow one engine at a time.

Owns: refusing a folder of another program, owner and modes, the two locks, the engine's id. All of this happens before
the engine reads the log or queries the kernel. Does not know: the contents of the roots beyond file names.

Source: moby daemon/daemon_unix.go (setupDaemonRoot), daemon/daemon.go (exec root), CVE-2021-41091.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import stat
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from engine.config.daemon import ConfigError
from engine.entropy import Entropy
from engine.gocompat import regexp

DATA_ROOT_MODE = 0o710
"""With userns-remap, the group is that of the containers' root, which must be able to reach the volumes."""
EXEC_ROOT_MODE = 0o710
FOLDER_MODES = {
    "archive": 0o700,
    "containers": 0o710,
    "content": 0o710,
    "grounds": 0o710,
    "layers": 0o710,
    "plugins": 0o700,
    "rootfs": 0o710,
    "supervisor": 0o700,
    "tmp": 0o710,
    "trash": 0o710,
    "volumes": 0o701,
}
"""Folders of the data root. Other users may traverse `volumes`, as in moby; the mode of the data root keeps them
out."""
_FILES = (
    "before-leave-",
    "before-restore-",
    "engine-id",
    "events.db",
    "head-key.pem",
    "keys.db",
    "last-applied",
    "last-seen",
    "lock",
    "reserve",
    "storage-driver",
    "views.db",
    "views-events.db",
)
_EXEC_ROOT_MARKS = frozenset({"engine.lock", "groups", "supervisor.lock"})
_REMAPPED = regexp.compile(r"\d+\.\d+")
_NAMES_SHOWN = 5
_LOCK_TRIES = 20
_ENGINE_ID = regexp.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")


@contextlib.contextmanager
def locked(
    data_root: str, exec_root: str, *, remapped_group: int = 0, rootless: bool = False, others: Sequence[str] = ()
) -> Iterator[None]:
    """Create both roots if necessary, check that they are the engine's, restrict their permissions, and lock them until
    the block ends.

    remapped_group: with userns-remap, the group of the containers' root; the roots are then inside those of an engine
    without it. others: other paths of the configuration that may be inside a root (pidfile, sockets). Raises
    ConfigError if a root is not an engine's, before anything is changed, or if another engine holds one.
    """
    group = remapped_group
    outer = (os.path.dirname(data_root), os.path.dirname(exec_root)) if group else ()
    for data, runtime in (outer, (data_root, exec_root)) if outer else ((data_root, exec_root),):
        check_data_root(data, (runtime, *others))
        check_exec_root(runtime, (data, *others))
    with contextlib.ExitStack() as stack:
        if outer:
            _make(outer[0], DATA_ROOT_MODE, group)
            _make(outer[1], EXEC_ROOT_MODE)
        for root, name, mode, owners in (
            (data_root, "lock", DATA_ROOT_MODE, group),
            (exec_root, "engine.lock", EXEC_ROOT_MODE, 0),
        ):
            # Without root, group 0 is the user's own, which other users may share.
            _make(root, mode & stat.S_IRWXU if rootless else mode, owners)
            stack.callback(os.close, _locked(root, name))
        for name, mode in FOLDER_MODES.items():
            if os.path.isdir(f"{data_root}/{name}"):
                close_to_others(f"{data_root}/{name}", mode)
        yield


def check_data_root(path: str, configured: Sequence[str] = ()) -> None:
    """Raises ConfigError for a folder that is neither empty nor an engine's data root. configured: other paths that may
    be in it."""
    names = _names(path)
    if "events.db" in names:
        return
    strange = [name for name in names if name != "lost+found" and not _is_own(path, name, configured)]
    if os.path.isfile(f"{path}/cluster/events.db"):  # The backup of a manager, on a new machine.
        strange = [name for name in strange if name != "cluster"]
    if "lock" in names:  # An engine that ended before it created its log, or whose log was lost.
        strange = [name for name in strange if name not in FOLDER_MODES and not name.startswith(_FILES)]
        if any(link.is_symlink() for link in Path(path).glob("image/*/layerdb/mounts")):  # Docker's is a folder.
            strange = [name for name in strange if name != "image"]
    if strange:
        raise _refused("data", path, strange)


def check_exec_root(path: str, configured: Sequence[str] = ()) -> None:
    """Raises ConfigError for a folder that contains another program's folders. Single files are accepted, because
    services put files there before the engine starts."""
    names = _names(path)
    if _EXEC_ROOT_MARKS.intersection(names):
        return
    strange = [name for name in names if not _is_own(path, name, configured) and os.path.isdir(f"{path}/{name}")]
    if strange:
        raise _refused("exec", path, strange)


def close_to_others(path: str, mode: int, group: int = 0) -> None:
    """Set owner and mode of a folder, also if it existed before."""
    found = os.stat(path)
    if (found.st_uid, found.st_gid) != (os.geteuid(), group):
        os.chown(path, os.geteuid(), group)
    if stat.S_IMODE(found.st_mode) != mode:
        os.chmod(path, mode)


def engine_id(data_root: str, entropy: Entropy, exec_root: str = "") -> str:
    """Return `Info.ID`, which also marks the engine's objects in the kernel. Generated once and kept in a file
    (SYS-06).

    exec_root: has a copy until the next boot. If the data root was emptied, the engine takes its id from there, and so
    recognises its old bridges and rules.
    """
    path = Path(data_root) / "engine-id"
    known = written = path.read_text(errors="replace").strip() if path.exists() else ""
    copy = Path(exec_root) / "engine.id"
    if exec_root and copy.exists():
        kept, _, owner = copy.read_text(errors="replace").partition("\n")
        known = known if _ENGINE_ID.fullmatch(known) or owner != data_root else kept
    if not _ENGINE_ID.fullmatch(known):
        raw = entropy.token(16).hex()
        known = f"{raw[:8]}-{raw[8:12]}-{raw[12:16]}-{raw[16:20]}-{raw[20:]}"
    if known != written:
        path.write_text(known)
    if exec_root:
        copy.write_text(f"{known}\n{data_root}")
    return known


def _make(path: str, mode: int, group: int = 0) -> None:
    try:
        os.makedirs(path, mode, exist_ok=True)
        close_to_others(path, mode, group)
    except OSError as error:
        raise ConfigError(f"cannot make {path}: {(error.strerror or str(error)).lower()}") from error


def _locked(root: str, name: str) -> int:
    """Take a lock that ends with the process. Two engines on one log would both write to it, and two on one exec root
    would stop each other's containers. `replay` and the doctor hold the lock for a moment to see whether an engine
    runs, so it is tried for 0.2 s. Raises ConfigError."""
    fd = os.open(f"{root}/{name}", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    for _ in range(_LOCK_TRIES):
        with contextlib.suppress(OSError):
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return fd
        time.sleep(0.01)
    os.close(fd)
    raise ConfigError(f"another engine runs on {root}")


def _is_own(root: str, name: str, configured: Sequence[str]) -> bool:
    """Whether the name leads to another path of the configuration, is the file of the engine's own messages, or is the
    root of an engine with `--userns-remap`, which is inside the root of one without it."""
    path = f"{root}/{name}"
    if any(other == path or other.startswith(f"{path}/") for other in configured):
        return True
    if os.path.isdir(path):
        return _REMAPPED.fullmatch(name) is not None
    try:
        return os.path.samestat(os.stat(path), os.fstat(2))
    except OSError:
        return False


def _names(path: str) -> list[str]:
    try:
        return sorted(os.listdir(path))
    except FileNotFoundError:
        return []
    except OSError as error:
        raise ConfigError(f"cannot use {path}: {(error.strerror or str(error)).lower()}") from error


def _refused(kind: str, path: str, strange: list[str]) -> ConfigError:
    shown = ", ".join(strange[:_NAMES_SHOWN]) + (", ..." if len(strange) > _NAMES_SHOWN else "")
    return ConfigError(
        f"{path} is neither empty nor the {kind} root of an Ishmael engine (it contains {shown}): "
        f"nothing in it was touched; choose an empty folder with --{kind}-root"
    )
