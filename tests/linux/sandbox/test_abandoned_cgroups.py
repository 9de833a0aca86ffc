"""A fork server removes the cgroups that others have abandoned. Plain directories stand for them here."""

import types
from pathlib import Path

import pytest

from engine.drivers.linux.sandbox import cgroups


def test_a_new_cgroup_inside_an_old_one_stays(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Another server has just created it, and its worker has not joined yet."""
    abandoned, shared = tmp_path / f"{cgroups.PREFIX}abandoned", tmp_path / f"{cgroups.PREFIX}shared"
    new = shared / "worker"
    abandoned.mkdir()
    new.mkdir(parents=True)
    while new.stat().st_ctime < shared.stat().st_ctime + 0.002:
        new.touch()
    now = shared.stat().st_ctime + 0.001 + cgroups._ABANDONED_AFTER_S
    monkeypatch.setattr(cgroups, "time", types.SimpleNamespace(time=lambda: now))

    cgroups.remove_unused(cgroups.Hierarchies(1, str(tmp_path), ""), f"{cgroups.PREFIX}own")

    assert (abandoned.exists(), new.exists()) == (False, True)


def test_an_old_shared_cgroup_stays_while_a_worker_is_added(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It is empty between two workers, and its server is about to create the next one's cgroup in it."""
    hierarchies = cgroups.Hierarchies(1, "", str(tmp_path))
    shared, later = tmp_path / f"{cgroups.PREFIX}shared", tmp_path / "later"
    shared.mkdir()
    created_at = shared.stat().st_ctime
    later.touch()
    while later.stat().st_ctime < created_at + 0.002:
        later.touch()
    now = created_at + 0.001 + cgroups._ABANDONED_AFTER_S
    monkeypatch.setattr(cgroups, "time", types.SimpleNamespace(time=lambda: now))
    cgroups.Cgroup(hierarchies, shared.name).create_shared(1 << 20)
    cgroups.remove_unused(hierarchies, f"{cgroups.PREFIX}own")
    assert shared.exists()
