"""A cgroup disappears while it is used: systemd removes a scope when its last process ends."""

import os
import stat
from pathlib import Path

import pytest

from engine.drivers.linux.host.cgroups import HostFacts
from engine.drivers.linux.runtime.container_groups import ContainerGroups
from engine.lib.errors import DriverError, ErrorKind

pytestmark = pytest.mark.root
NOBODYS_DEVICE = os.makedev(10, 254)
"""An unused minor number of the misc device: opening it returns ENODEV, like reading a file of a removed cgroup."""


@pytest.fixture
def groups(tmp_path: Path) -> ContainerGroups:
    return ContainerGroups(str(tmp_path / "claims"), HostFacts(version=2, unified=str(tmp_path)))


async def test_thawing_a_deleted_cgroup_is_a_conflict(groups: ContainerGroups, tmp_path: Path) -> None:
    """Killing a container also thaws it. If it ends at that moment, this must not fail."""
    with pytest.raises(DriverError, match="is not running") as absent:
        await groups.set_frozen("absent", frozen=False)
    group = tmp_path / "docker/going"
    group.mkdir(parents=True)
    (group / "cgroup.freeze").touch()
    os.mknod(group / "cgroup.events", 0o600 | stat.S_IFCHR, NOBODYS_DEVICE)
    with pytest.raises(DriverError, match="is not running") as going:
        await groups.set_frozen("going", frozen=False)
    assert absent.value.kind is going.value.kind is ErrorKind.CONFLICT


async def test_updating_a_deleted_cgroup_is_a_conflict(groups: ContainerGroups, tmp_path: Path) -> None:
    """The limits then apply to the next run."""
    group = tmp_path / "docker/going"
    group.mkdir(parents=True)
    os.mknod(group / "pids.max", 0o600 | stat.S_IFCHR, NOBODYS_DEVICE)
    with pytest.raises(DriverError, match="is not running") as going:
        await groups.update("going", {"pids": {"limit": 7}})
    assert going.value.kind is ErrorKind.CONFLICT


async def test_a_cgroup_removed_while_its_claim_is_read_is_skipped(groups: ContainerGroups, tmp_path: Path) -> None:
    """The next supervisor removes cgroups while the engine lists them. This once ended the engine."""
    claims = tmp_path / "claims"
    claims.mkdir()
    (claims / "default").touch()
    (claims / "chosen").write_text("/mine/chosen")
    (claims / "removed").symlink_to("nothing")  # listed, but cannot be opened
    assert await groups.claimed() == {"default": "/docker/default", "chosen": "/mine/chosen"}
