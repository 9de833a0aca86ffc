"""After any sequence of creations, removals, undos and erasures, an undo is exact or changes nothing."""

import itertools
import json
import os
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule, run_state_machine_as_test

from tests.e2e.conftest import clear
from tests.sampling import sample_size
from tests.support.audit import TRASH, settled_without_leaks
from tests.support.engine import Engine

pytestmark = [pytest.mark.root, pytest.mark.timeout(1800)]
EXAMPLES = sample_size(4)
NAMES = st.sampled_from(("one", "two"))
_serial = itertools.count(1)

World = dict[str, Any]
"""What users see of each object, by the path that removes it."""


def look(engine: Engine) -> World:
    world: World = {}
    for network in engine.json("/networks"):
        if network["Name"] not in ("bridge", "host", "none"):
            world[f"/networks/{network['Name']}"] = [network[key] for key in ("Id", "Created", "IPAM")]
    for volume in engine.json("/volumes")["Volumes"] or ():
        world[f"/volumes/{volume['Name']}"] = [volume, sorted(os.listdir(volume["Mountpoint"]))]
    for row in engine.json("/containers/json?all=1"):
        about = engine.json(f"/containers/{row['Id']}/json")
        details = [about[key] for key in ("Id", "Created", "Config", "HostConfig", "Mounts")]
        world[f"/containers{about['Name']}"] = [about["State"]["Status"], *details]
    return world


class Undo(RuleBasedStateMachine):
    """The model is the list of what each command has taken from the world."""

    engine: Engine

    @initialize(name=NAMES)
    def populate(self, name: str) -> None:
        self.removals: list[World] = []
        self.create_network(name)
        self.create_container(name, name, name, starts=True)

    def teardown(self) -> None:
        settled_without_leaks(self.engine, besides=TRASH)
        clear(self.engine)

    @rule(name=NAMES)
    def create_network(self, name: str) -> None:
        self.engine.request("POST", "/networks/create", {"Name": name})

    @rule(name=NAMES, volume=NAMES, network=NAMES, starts=st.booleans())
    def create_container(self, name: str, volume: str, network: str, starts: bool) -> None:
        data = self.engine.post("/volumes/create", {"Name": volume})["Mountpoint"]
        Path(data, str(next(_serial))).touch()
        host = {"Binds": [f"{volume}:/data"], "NetworkMode": network, "PortBindings": {"80/tcp": [{"HostPort": "80"}]}}
        body = {"Image": "busybox", "Cmd": ["sleep", "1000"], "Env": [f"N={next(_serial)}"], "HostConfig": host}
        self.engine.request("POST", f"/containers/create?name={name}", body)
        if starts:
            self.engine.request("POST", f"/containers/{name}/start")

    @rule(kinds=st.sets(st.sampled_from(("containers", "networks", "volumes")), min_size=1), name=NAMES)
    def remove(self, kinds: set[str], name: str) -> None:
        before = look(self.engine)
        client = f"::{next(_serial):x}"
        for kind in sorted(kinds):
            self.engine.request("DELETE", f"/{kind}/{name}?force=1", **{"X-Forwarded-For": client})
        after = look(self.engine)
        if removed := {path: about for path, about in before.items() if path not in after}:
            self.removals.append(removed)

    @precondition(lambda self: self.removals)
    @rule()
    def forget(self) -> None:
        self.engine.post("/undo/forget")
        self.removals.pop()

    @rule()
    def undo(self) -> None:
        before = look(self.engine)
        status, answer = self.engine.request("POST", "/undo/restore")
        after = look(self.engine)
        if status == 200:
            assert json.loads(answer)["Errors"] == []
            assert after == before | self.removals.pop()
        else:
            assert after == before
            assert status == (409 if self.removals else 404), answer
        assert len(self.engine.json("/undo")) == len(self.removals)


@pytest.mark.slow
def test_an_undo_is_exact_or_changes_nothing(engine: Engine) -> None:
    Undo.engine = engine
    chosen = settings(max_examples=EXAMPLES, stateful_step_count=20, suppress_health_check=list(HealthCheck))
    run_state_machine_as_test(Undo, settings=chosen)
