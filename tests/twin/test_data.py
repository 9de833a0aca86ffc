"""Volumes and their files: whatever is mounted, inherited, removed or pruned, the engine keeps what dockerd keeps."""

import pytest

from tests.support.models.data_machine import DataMachine
from tests.twin.machine import explore, trial
from tests.twin.twins import Twins

pytestmark = [pytest.mark.root, pytest.mark.slow]


@pytest.mark.parametrize("field", ["Binds", "Mounts"])
def test_an_anonymous_volume_that_is_mounted_by_name(twins: Twins, field: str) -> None:
    machine = DataMachine(twins)
    machine.run([("Volumes", None)], is_removed=False)
    machine.remove(0, volumes=False)
    machine.run([(field, 0)], is_removed=True)
    machine.create([(field, 0)], is_removed=False)
    machine.remove(0, volumes=True)
    assert not machine.has_diverged


@pytest.mark.parametrize("field", ["Volumes", "Mounts"])
@pytest.mark.parametrize("is_started", [False, True])
def test_an_inherited_volume(twins: Twins, field: str, is_started: bool) -> None:
    machine = DataMachine(twins)
    machine.run([(field, None)], is_removed=False)
    machine.create([("VolumesFrom", 0)], is_removed=False)
    if is_started:
        machine.start(0)
    machine.remove(1, volumes=False)
    machine.remove(0, volumes=True)
    assert not machine.has_diverged


def test_a_volume_that_is_both_inherited_and_mounted_by_name_stays_in_use(twins: Twins) -> None:
    machine = DataMachine(twins)
    machine.run([("Volumes", None)], is_removed=False)
    machine.run([("Mounts", 0), ("VolumesFrom", 0)], is_removed=False)
    machine.remove(1, volumes=False)
    machine.remove_volume(0)
    assert len(twins.ishmael.json("/volumes")["Volumes"]) == 1


def test_a_prune_of_a_volume_with_options(twins: Twins) -> None:
    machine = DataMachine(twins)
    machine.create_volume("", {"type": "tmpfs", "device": "tmpfs"})
    machine.create_volume("va", None)
    machine.prune("volumes", "1.41")
    assert not machine.has_diverged


@trial
@pytest.mark.timeout(0)
def test_random_histories(twins: Twins) -> None:
    explore(DataMachine, twins, histories=300, steps=15)
