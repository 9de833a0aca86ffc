"""A container with writable cgroups can nest them deeper than recursion and paths allow."""

import os
from pathlib import Path

import pytest

from engine.drivers.linux.runtime import meter
from engine.drivers.linux.supervisor import cgroups


def test_deep_cgroups_are_listed_and_removed(tmp_path: Path) -> None:
    top = tmp_path / "container"
    (top / "sibling/child").mkdir(parents=True)
    fd = os.open(top, os.O_RDONLY)
    for _ in range(1500):
        os.mkdir("nested", dir_fd=fd)
        parent, fd = fd, os.open("nested", os.O_RDONLY, dir_fd=fd)
        os.close(parent)
    processes = Path(f"/proc/self/fd/{fd}/cgroup.procs")
    processes.write_text("7\n")
    assert meter.members(str(top)) == (7,)
    processes.unlink()
    os.close(fd)
    cgroups.remove_tree(str(top))
    assert not top.exists()


@pytest.mark.parametrize("name", ["{}", "deep/" * 300 + "{}"], ids=["wide", "deep"])
def test_oom_kills_are_counted_in_a_bounded_number_of_cgroups(tmp_path: Path, name: str) -> None:
    """The supervisor counts them many times for each kill. Those of the container's own cgroup always count."""
    (tmp_path / "memory.oom_control").write_text("oom_kill 1000\n")
    for number in range(300):
        (cgroup := tmp_path / name.format(number)).mkdir(parents=True)
        (cgroup / "memory.oom_control").write_text("oom_kill 1\n")
    assert 1000 <= cgroups.oom_kills(f"{tmp_path}/memory.oom_control") < 1300
