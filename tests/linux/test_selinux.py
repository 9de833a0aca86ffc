"""The policy's labels, and labels of files. `make trial NAME=guest PART=package` tries them with SELinux enforcing."""

import os
import subprocess
from pathlib import Path

import pytest

from engine.aggregates.values.container.selinux import SecurityLabels
from engine.config.daemon import ConfigError
from engine.drivers.linux.host.selinux import usual_labels
from engine.drivers.linux.volume.relabelling import XATTR, relabel
from engine.lib.errors import DriverError

USUAL = SecurityLabels(process="u:r:t:s0", mount="u:o:f:s0")


def test_the_labels_come_from_the_loaded_policy(tmp_path: Path) -> None:
    assert usual_labels(tmp_path) is None
    for folder in ("sys/fs/selinux/class/process", "etc/selinux/own/contexts"):
        (tmp_path / folder).mkdir(parents=True)
    (tmp_path / "etc/selinux/own/contexts/lxc_contexts").write_text('process = "u:r:t:s0"\nfile = "u:o:f:s0"\n')
    with pytest.raises(ConfigError, match="targeted"):
        usual_labels(tmp_path)
    (tmp_path / "etc/selinux/config").write_text("SELINUXTYPE=own\n# SELINUXTYPE=mls\n")
    assert usual_labels(tmp_path) == USUAL


@pytest.mark.root
def test_labelling_a_tree_does_not_follow_symlinks(tmp_path: Path) -> None:
    """`z` and `Z`."""
    label = "system_u:object_r:container_file_t:s0"
    for folder in ("tree/inner", "outside"):
        (tmp_path / folder).mkdir(parents=True)
    (tmp_path / "tree/link").symlink_to(tmp_path / "outside")
    try:
        os.setxattr(tmp_path / "outside", XATTR, f"{label}:c1\0".encode())
    except OSError:
        pytest.skip("this file system has no labels")
    relabel(str(tmp_path / "tree"), label)
    labels = [os.getxattr(tmp_path / name, XATTR).decode() for name in ("tree", "tree/inner", "outside")]
    assert labels == [f"{label}\0", f"{label}\0", f"{label}:c1\0"]
    (tmp_path / "home").symlink_to("/home/no-such-user")
    with pytest.raises(DriverError, match="not allowed"):
        relabel(str(tmp_path / "home"), label)


def test_a_tree_of_any_depth_is_relabelled(tmp_path: Path) -> None:
    label, nested = "system_u:object_r:container_file_t:s0", "d/" * 1100
    try:
        os.setxattr(tmp_path, XATTR, f"{label}:c1\0".encode())
    except OSError:
        pytest.skip("this file system has no labels")
    subprocess.run(["mkdir", "-p", nested], cwd=tmp_path, check=True)
    try:
        relabel(str(tmp_path), label)
        assert os.getxattr(tmp_path / nested, XATTR).decode() == f"{label}\0"
    finally:
        subprocess.run(["rm", "-r", tmp_path / "d"], check=True)  # pytest cannot delete deep trees.
