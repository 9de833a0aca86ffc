"""The data root and the exec root: which folders are refused, their permissions, and that other files are not
changed."""

import os
import stat
import struct
from contextlib import AbstractContextManager
from pathlib import Path

import pytest

from engine.config.daemon import ConfigError
from engine.daemon import roots

DOCKER = ("buildkit", "containers", "engine-id", "image", "network", "overlay2", "plugins", "swarm", "tmp", "volumes")


def made(root: Path, *names: str) -> Path:
    """Create a folder with files and folders of these names: names with a dot or a dash are files."""
    root.mkdir(parents=True)
    for name in names:
        if "." in name.strip("0123456789.") or "-" in name or name == "lock":
            (root / name).touch()
        else:
            (root / name).mkdir()
    return root


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


@pytest.mark.parametrize(
    "names", [DOCKER, ("containers", "volumes"), ("engine-id",), ("notes.txt",), ("image", "lock")]
)
def test_another_programs_data_root_is_refused_by_name(names: tuple[str, ...], tmp_path: Path) -> None:
    """Users copy Docker's daemon.json with its data-root, and some of its folders have the same names as the
    engine's."""
    root = made(tmp_path / "docker", *names)
    with pytest.raises(ConfigError, match=rf"{root} is neither empty nor .*--data-root"), held(root, tmp_path / "exec"):
        pass
    assert sorted(os.listdir(root)) == sorted(names)
    assert not (tmp_path / "exec").exists()


@pytest.mark.parametrize(
    "names",
    [(), ("lost+found",), ("events.db", "image"), ("lock",), ("lock", "keys.db", "containers"), ("100000.100000",)],
)
def test_an_empty_data_root_and_an_engines_own_are_accepted(names: tuple[str, ...], tmp_path: Path) -> None:
    """A new file system has `lost+found`, and an engine may have ended before it created its log."""
    with held(made(tmp_path / "data", *names), tmp_path / "exec"):
        pass


def test_a_new_data_root_may_have_an_empty_disk_for_its_volumes(tmp_path: Path) -> None:
    root = made(tmp_path / "data")
    (root / "volumes").symlink_to(made(tmp_path / "disk", "lost+found"))
    with held(root, tmp_path / "exec"):
        pass


def test_an_exec_root_with_another_programs_folders_is_refused(tmp_path: Path) -> None:
    """Docker's exec root has mounted network namespaces in it."""
    root = made(tmp_path / "docker", "containerd", "netns")
    with pytest.raises(ConfigError, match=rf"{root} is neither .*--exec-root"), held(tmp_path / "data", root):
        pass
    assert not (tmp_path / "data").exists()


def test_a_socket_may_lie_in_the_exec_root_before_the_first_start(tmp_path: Path) -> None:
    with held(tmp_path / "data", made(tmp_path / "run", "docker.sock", "engine.pid")):
        pass


@pytest.mark.root
def test_roots_that_exist_are_closed_to_other_users(tmp_path: Path) -> None:
    """CVE-2021-41091: otherwise every user of the host could execute setuid files from layers and volumes."""
    data, runtime = made(tmp_path / "data", "lock", "volumes", "layers", "containers"), made(tmp_path / "run")
    for path in (data, runtime, data / "layers", data / "containers"):
        path.chmod(0o777)
        os.chown(path, 1000, 1000)
    with held(data, runtime):
        assert (mode(data), mode(runtime), mode(data / "volumes")) == (0o700, 0o700, 0o701)
        assert {mode(data / name) for name in ("layers", "containers")} == {0o710}
        owners = {(path.stat().st_uid, path.stat().st_gid) for path in (data, runtime, data / "layers")}
        assert owners == {(0, 0)}


@pytest.mark.root
def test_remapped_roots_are_closed_to_all_but_the_containers_root(tmp_path: Path) -> None:
    """The folder around them is the data root of an engine without userns-remap, so the same rules apply."""
    data, runtime = made(tmp_path / "data" / "7.8"), tmp_path / "run" / "7.8"
    data.parent.chmod(0o755)
    with roots.locked(str(data), str(runtime), remapped_group=8):
        for path in (data.parent, data):
            assert (mode(path), path.stat().st_uid, path.stat().st_gid) == (0o710, 0, 8)
        assert (mode(runtime.parent), mode(runtime)) == (0o700, 0o700)


@pytest.mark.root
def test_files_in_the_roots_do_not_inherit_the_acl_of_a_folder_above(tmp_path: Path) -> None:
    # The tag, the permissions and the id for: the owner, user 33, the group, the mask, and others.
    entries = ((1, 7, -1), (2, 7, 33), (4, 0, -1), (16, 7, -1), (32, 0, -1))
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
    plain = tmp_path / "plain"
    plain.touch()
    os.setxattr(tmp_path, "system.posix_acl_default", acl)
    data, runtime = made(tmp_path / "data", "events.db", "volumes"), tmp_path / "exec"
    with held(data, runtime):
        for file in (data / "new", data / "volumes/new", runtime / "new"):
            file.touch()
            assert (mode(file), os.listxattr(file)) == (mode(plain), os.listxattr(plain))


def test_one_folder_may_hold_all_configured_paths(tmp_path: Path) -> None:
    """The pidfile is written before the roots are checked."""
    root = made(tmp_path / "all", "engine.pid", "run")
    others = (f"{root}/engine.pid", f"{root}/run/docker.sock")
    with roots.locked(str(root), f"{root}/exec", others=others):
        pass
    with roots.locked(str(root), f"{root}/exec", others=others):
        pass


def test_each_root_has_one_engine(tmp_path: Path) -> None:
    with held(tmp_path / "data", tmp_path / "exec"):
        for data, runtime in (("data", "other"), ("other", "exec")):
            with (
                pytest.raises(ConfigError, match="another engine is running on"),
                held(tmp_path / data, tmp_path / runtime),
            ):
                pass
    with held(tmp_path / "data", tmp_path / "exec"):
        pass


def held(data: Path, runtime: Path) -> AbstractContextManager[None]:
    return roots.locked(str(data), str(runtime))
