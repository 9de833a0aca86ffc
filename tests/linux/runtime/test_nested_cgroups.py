"""A container with writable cgroups can nest them deeper than recursion and paths allow."""

from __future__ import annotations

import os
from pathlib import Path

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
