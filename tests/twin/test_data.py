"""Volumes and their files: whatever is mounted, inherited, removed or pruned, the engine keeps what dockerd keeps."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import rule

from tests.twin.comparison import RequestMachine
from tests.twin.differences import OBJECTS
from tests.twin.machine import explore, step, trial
from tests.twin.requests import CONTAINERS, one_of
from tests.twin.twins import Twins

pytestmark = [pytest.mark.root, pytest.mark.slow]

FLAG = st.booleans()
AGE = st.integers(0, 2)
"""Chooses a volume or a container among those that responses have named; 0 is the newest."""
MOUNTS = st.lists(
    st.tuples(one_of("Volumes", "Binds", "Mounts", "VolumesFrom"), st.none() | AGE), min_size=1, max_size=2
)
"""The fields that ask for mounts, each with the source that it names, if any."""


class DataMachine(RequestMachine):
    """Each container writes a line into every volume that it has. Topics are `<step>.status` and `data.objects`."""

    def __init__(self, twins: Twins) -> None:
        super().__init__(twins)
        self._containers = list(CONTAINERS[:1])

    def _volume(self, age: int) -> str:
        names = ["va", *self.aliases.of(self.twins.docker)]
        return names[-1 - age % len(names)]

    def _container(self, age: int) -> str:
        return self._containers[-1 - age % len(self._containers)]

    def _change(self, topic: str, method: str, path: str, body: object = None, /, **query: object) -> None:
        responses = self.exchange(method, path, body, **query)
        self.twins.compare(f"{topic}.status", *(each["status"] for each in responses))
        self.twins.eventually_same(f"data.{OBJECTS}", self._inventory)

    @step(name=one_of("", "va"), options=one_of(None, None, {"type": "tmpfs", "device": "tmpfs"}))
    def create_volume(self, name: str, options: dict[str, str] | None) -> None:
        self._change("create_volume", "POST", "/volumes/create", {"Name": name, "DriverOpts": options})

    @step(mounts=MOUNTS, is_removed=FLAG)
    def create(self, mounts: Sequence[tuple[str, int | None]], is_removed: bool) -> None:
        name = f"x{len(self.twins.history)}"
        host: dict[str, Any] = {"NetworkMode": "none", "AutoRemove": is_removed}
        host |= {"Binds": [], "Mounts": [], "VolumesFrom": []}
        script = f"for folder in /data*; do echo {name} >> $folder/file; done"
        body = {"Image": "busybox", "Cmd": ["sh", "-c", script], "Volumes": {}, "HostConfig": host}
        for number, (field, age) in enumerate(mounts):
            source, target = "" if age is None else self._volume(age), f"/data{number}"
            if field == "Volumes":
                body["Volumes"][target] = {}
            elif field == "Binds":
                host[field].append(f"{source}:{target}".lstrip(":"))
            elif field == "Mounts":
                host[field].append({"Type": "volume", "Source": source, "Target": target})
            else:
                host[field].append(self._container(age or 0))
        self._change("create", "POST", "/containers/create", body, name=name)
        self._containers.append(name)

    @step(age=AGE)
    def start(self, age: int) -> None:
        self._change("start", "POST", f"/containers/{self._container(age)}/start")

    @rule(mounts=MOUNTS, is_removed=FLAG)
    def run(self, mounts: Sequence[tuple[str, int | None]], is_removed: bool) -> None:
        self.create(mounts, is_removed)
        self.start(0)

    @step(age=AGE, volumes=FLAG)
    def remove(self, age: int, volumes: bool) -> None:
        self._change("remove", "DELETE", f"/containers/{self._container(age)}", v=volumes)

    @step(age=AGE)
    def remove_volume(self, age: int) -> None:
        self._change("remove_volume", "DELETE", f"/volumes/{self._volume(age)}")

    @step(kind=one_of("containers", "volumes"), version=one_of("1.41", None))
    def prune(self, kind: str, version: str | None) -> None:
        """Before API 1.42, a prune also removes named volumes."""
        self.prefix = f"/v{version or self.twins.api_version}"
        self._change(f"prune_{kind}", "POST", f"/{kind}/prune")
        self.prefix = f"/v{self.twins.api_version}"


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
