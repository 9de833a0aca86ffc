"""Prepares and locks the data root (persistent data) and the exec root (runtime state), for one engine at a time.

This module refuses a folder that belongs to another program, sets owners and modes, takes the two locks, and provides
the engine's id.

Source: moby daemon/daemon_unix.go (setupDaemonRoot), daemon/daemon.go (exec root), CVE-2021-41091.
"""

import contextlib
import fcntl
import os
import stat
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from engine.aggregates.values.container.id_map import IdMap
from engine.config import rootless
from engine.config.daemon import ConfigError
from engine.lib.entropy import Entropy
from engine.lib.file_patterns import matching
from engine.lib.files import exists, is_directory, is_file, is_link
from engine.lib.gocompat import regexp
from engine.migrations.data_root import read_version

ROOT_MODE = 0o700
"""Closed to group 0 as well, which users other than root may have."""
REMAPPED_ROOT_MODE = 0o710
"""With userns-remap, the data root has the group of the containers' root, which must be able to reach the volumes."""
FOLDER_MODES = {
    "archive": 0o700,
    "builds": 0o710,
    "cache-mounts": 0o710,
    "containers": 0o710,
    "content": 0o710,
    "docker": 0o710,
    "kept": 0o710,
    "layers": 0o710,
    "plugins": 0o700,
    "rootfs": 0o710,
    "snapshots": 0o700,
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
    "id-map",
    "keys.db",
    "last-applied",
    "last-seen",  # until the data root is migrated
    "lock",
    "reserve",
    "restoring-",
    "storage-driver",
    "version",
    "views.db",
    "views.key",
    "views-events.db",
)
_EXEC_ROOT_MARKS = frozenset({"engine.lock", "groups", "supervisor.lock"})
_REMAPPED = regexp.compile(r"\d+\.\d+")
_DEFAULT_ACL = "system.posix_acl_default"
_NAMES_SHOWN = 5
_LOCK_TRIES = 20
_ENGINE_ID = regexp.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")


@contextlib.contextmanager
def locked(data_root: str, exec_root: str, *, remapped_group: int = 0, others: Sequence[str] = ()) -> Iterator[None]:
    """Lock the data root and the exec root during the block, so that no other engine can use them.

    The two folders are created if necessary, and are closed to other users, except that `remapped_group` may pass
    through the data root. A folder that seems to belong to another program is refused.

    Args:
        data_root: The folder of persistent data.
        exec_root: The folder of state until the next boot.
        remapped_group: With userns-remap, the group of the containers' root. The roots are then inside those of an
            engine without that option.
        others: Other configured paths that may be inside a root (pidfile, sockets).

    Raises:
        ConfigError: A root is not an engine's or has a later version, in which case nothing was changed, or another
            engine has locked one.
    """
    group = remapped_group
    outer = (os.path.dirname(data_root), os.path.dirname(exec_root)) if group else ()
    pairs = [outer, (data_root, exec_root)] if outer else [(data_root, exec_root)]
    for data, runtime in pairs:
        check_data_root(data, (runtime, *others))
        read_version(Path(data))
        check_exec_root(runtime, (data, *others))
        if rootless.owner() is None:
            _check_not_rootless(data)
    with contextlib.ExitStack() as stack:
        for data, runtime in pairs:
            _create_root(data, group)
            _create_root(runtime)
        stack.callback(os.close, _lock(data_root, "lock"))
        stack.callback(os.close, _lock(exec_root, "engine.lock"))
        stack.callback(_leave_empty_wals, data_root)
        for name, mode in FOLDER_MODES.items():
            if os.path.isdir(f"{data_root}/{name}"):  # One failed disk must not keep the engine from starting.
                close_to_others(f"{data_root}/{name}", mode)
        yield


def _leave_empty_wals(data_root: str) -> None:
    """Put an empty write-ahead log beside each closed database, in place of the one that SQLite has deleted.

    A copy of the data root then replaces the write-ahead logs of an earlier copy, such as those of a first pass of
    `rsync` while the engine ran. Otherwise SQLite would apply their old pages to the newer databases.
    """
    with contextlib.suppress(OSError):  # The engine must stop on a full or failed disk too.
        for database in (*matching(Path(data_root), "*.db"), *matching(Path(data_root), "cluster/*.db")):
            with contextlib.suppress(FileExistsError):
                Path(f"{database}-wal").touch(0o600, exist_ok=False)


def check_data_root(path: str, configured: Sequence[str] = ()) -> None:
    """Raise ConfigError for a folder that is neither empty nor an engine's data root.

    `configured` has other paths of the engine's configuration, such as the pidfile. These may exist in a folder that
    otherwise counts as empty.
    """
    names = _list_folder(path)
    if "events.db" in names:
        return
    foreign = [name for name in names if name != "lost+found" and not _belongs_to_engine(path, name, configured)]
    foreign = [name for name in foreign if not _is_empty_disk(path, name)]
    if is_file(f"{path}/cluster/events.db"):  # The backup of a manager, on a new machine.
        foreign = [name for name in foreign if name != "cluster"]
    if "lock" in names:  # An engine that ended before it created its log, or whose log was lost.
        foreign = [name for name in foreign if name not in FOLDER_MODES and not name.startswith(_FILES)]
        if any(is_link(link) for link in matching(Path(path), "image/*/layerdb/mounts")):  # Docker's is a folder.
            foreign = [name for name in foreign if name != "image"]
    if foreign:
        raise _not_a_root_error("data", path, foreign)


def check_exec_root(path: str, configured: Sequence[str] = ()) -> None:
    """Raise ConfigError for a folder that contains another program's folders.

    Single files are accepted, because service managers put files there before the engine starts.
    """
    names = _list_folder(path)
    if _EXEC_ROOT_MARKS.intersection(names):
        return
    foreign = [
        name for name in names if not _belongs_to_engine(path, name, configured) and is_directory(f"{path}/{name}")
    ]
    if foreign:
        raise _not_a_root_error("exec", path, foreign)


def check_not_replaced(data_root: str, exec_root: str, boot_id: str) -> None:
    """Raise ConfigError if the data root was replaced by another folder, such as a copy, while containers were running.

    Containers outlive the engine, and keep their mounts. If the engine adopted them from a copy of the data root, they
    would go on writing to the original, and lose all that at their next start. The exec root therefore records which
    folder the last engine of this boot has used.
    """
    record = Path(exec_root, "data-root.inode")
    status = os.stat(data_root)
    place = f"{boot_id} {data_root}"
    inode = f"{status.st_dev}:{status.st_ino}"
    recorded = record.read_text(errors="replace") if exists(record) else ""
    recorded_place, _, recorded_inode = recorded.rpartition("\n")
    if recorded_place == place and recorded_inode != inode:
        running = [
            name[:12] for name in _list_folder(f"{exec_root}/groups") if exists(f"{data_root}/containers/{name}")
        ]
        if running:
            raise ConfigError(
                f"{data_root} was replaced while containers were running ({_some_of(running)}), and they still write "
                "to the former folder. Put that folder back, stop them with `ishmaeld teardown`, and copy it again. "
                "If the folder is gone, restart the host"
            )
    with contextlib.suppress(OSError):  # The engine must start on a full disk too.
        record.write_text(f"{place}\n{inode}")


def _check_not_rootless(data_root: str) -> None:
    """Raise ConfigError for the data root of a rootless engine, whose user would lose access to it."""
    record = Path(data_root, "id-map")
    if exists(record):
        raise ConfigError(
            f"{data_root} belongs to a rootless engine, as {record} shows: run this as its user, with --rootless"
        )


def check_same_ids(data_root: str, id_map: IdMap) -> None:
    """Raise ConfigError if a range of a rootless engine's user or group ids has moved or gone since its last start.

    With other ids, the engine could neither use nor delete the files of its containers. To detect that, a file in the
    data root records the first host id of each mapped range.
    """
    record = Path(data_root, "id-map")
    present = {
        f"{kind} {id_range.inside} was {id_range.outside}"
        for kind, ranges in (("uid", id_map.uids), ("gid", id_map.gids))
        for id_range in ranges
        if (kind, id_range.inside) != ("uid", 0)  # That is the user, who owns the data root.
    }
    lines = record.read_text(errors="replace").split("\n") if exists(record) else []
    recorded = set(lines[:-1])  # A crash may have left the last line incomplete.
    if changed := sorted(recorded - present):
        raise ConfigError(
            f"the files in {data_root} were written with other ids ({_some_of(changed)} on the host). Put the former "
            "ranges back into /etc/subuid and /etc/subgid; gid 0 is the user's primary group. If the files have their "
            f"new owners already, delete {record}"
        )
    if recorded != present:
        with contextlib.suppress(OSError):  # The engine must start on a full disk too.
            record.write_text("".join(f"{line}\n" for line in sorted(present)))


def close_to_others(path: str, mode: int, group: int = 0) -> None:
    """Set owner and mode of a folder, also if it existed before, and remove its default ACL.

    Layers and volumes would inherit that ACL, and it would replace the umask in containers and builds.
    """
    with contextlib.suppress(OSError):  # There is none, or the file system has no ACLs.
        if os.getxattr(path, _DEFAULT_ACL):
            os.removexattr(path, _DEFAULT_ACL)
    status = os.stat(path)
    if (status.st_uid, status.st_gid) != (os.geteuid(), group):
        os.chown(path, os.geteuid(), group)
    if stat.S_IMODE(status.st_mode) != mode:
        os.chmod(path, mode)


def engine_id(data_root: str, entropy: Entropy, exec_root: str = "") -> str:
    """Return `Info.ID`, which also marks the engine's objects in the kernel. It is generated once and kept in a file.

    The exec root, if given, has a copy until the next boot. If the data root was emptied, the engine takes its id from
    there, and so recognises its old bridges and rules.
    """
    path = Path(data_root) / "engine-id"
    identifier = stored = path.read_text(errors="replace").strip() if exists(path) else ""
    copy = Path(exec_root) / "engine.id"
    if exec_root and exists(copy):
        copied_id, _, owner = copy.read_text(errors="replace").partition("\n")
        if owner == data_root and not _ENGINE_ID.fullmatch(identifier):
            identifier = copied_id
    if not _ENGINE_ID.fullmatch(identifier):
        raw = entropy.token(16).hex()
        identifier = f"{raw[:8]}-{raw[8:12]}-{raw[12:16]}-{raw[16:20]}-{raw[20:]}"
    if identifier != stored:
        path.write_text(identifier)
    if exec_root:
        copy.write_text(f"{identifier}\n{data_root}")
    return identifier


def _create_root(path: str, group: int = 0) -> None:
    mode = REMAPPED_ROOT_MODE if group else ROOT_MODE
    try:
        os.makedirs(path, mode, exist_ok=True)
        close_to_others(path, mode, group)
    except OSError as error:
        raise ConfigError(f"cannot create {path}: {(error.strerror or str(error)).lower()}") from error


def _lock(root: str, name: str) -> int:
    """Take a lock that ends with the process, and return its descriptor.

    Two engines on one log would both write to it, and two on one exec root would stop each other's containers. `replay`
    and the doctor hold the lock for a moment to see whether an engine runs, so it is tried for 0.2 s.

    Raises:
        ConfigError: Another engine has the lock.
    """
    fd = os.open(f"{root}/{name}", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    for _ in range(_LOCK_TRIES):
        with contextlib.suppress(OSError):
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return fd
        time.sleep(0.01)
    os.close(fd)
    raise ConfigError(f"another engine is running on {root}")


def _some_of(names: Sequence[str]) -> str:
    return ", ".join(names[:_NAMES_SHOWN]) + (", ..." if len(names) > _NAMES_SHOWN else "")


def _is_empty_disk(root: str, name: str) -> bool:
    """Return whether an entry is an empty disk, or a link, that was prepared for one of the engine's folders."""
    path = f"{root}/{name}"
    is_elsewhere = os.path.ismount(path) or is_link(path)
    return name in FOLDER_MODES and is_elsewhere and set(_list_folder(path)) <= {"lost+found"}


def _belongs_to_engine(root: str, name: str, configured: Sequence[str]) -> bool:
    """Return whether an entry of a root is expected there.

    It may lead to another configured path, be the file of the engine's own messages, or be the root of an engine with
    `--userns-remap`, which is inside the root of one without it.
    """
    path = f"{root}/{name}"
    if any(other == path or other.startswith(f"{path}/") for other in configured):
        return True
    if is_directory(path):
        return _REMAPPED.fullmatch(name) is not None
    try:
        return os.path.samestat(os.stat(path), os.fstat(2))
    except OSError:
        return False


def _list_folder(path: str) -> list[str]:
    try:
        return sorted(os.listdir(path))
    except FileNotFoundError:
        return []
    except OSError as error:
        raise ConfigError(f"cannot use {path}: {(error.strerror or str(error)).lower()}") from error


def _not_a_root_error(kind: str, path: str, foreign: list[str]) -> ConfigError:
    return ConfigError(
        f"{path} is neither empty nor the {kind} root of an Ishmael engine (it contains {_some_of(foreign)}): "
        f"nothing in it was touched; choose an empty folder with --{kind}-root"
    )
