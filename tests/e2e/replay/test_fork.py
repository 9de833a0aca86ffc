"""`replay fork` predicts what an engine does after the same commands with the real CLI."""

from __future__ import annotations

import json
import re
import shlex
from socket import gethostname
from typing import Any

import pytest

from engine.aggregates.catalog import ALL_DECIDERS
from replay.fork.command_line import parse_what_if
from replay.fork.fork import fork
from replay.history.diff import fields_between
from replay.log.reader import LogReader
from replay.log.state import StateAt, state_at
from replay.output.to_plain import without_defaults
from tests.simulation.checkers import CODEC
from tests.support.engine import Engine
from tests.unit.replay.test_fork import states

PREPARATION = (
    "network create front",
    "create --name web -p 127.0.0.1:8080:80 -p 5300-5301:53-54/udp --network front --network-alias www "
    "--restart always -v site:/srv -v /scratch -m 64m --pids-limit 50 --cpus 0.5 -l a=b -e TOKEN=secret app:v1",
    "create --name both --network front --stop-timeout 3 app:v1 sleep 1001",
    "create --name beside --network container:web app:v1",
    "create --name linked --network front --link web:site --mount type=bind,source=/tmp,target=/t,readonly app:v1",
    "create --name on-host --network host app:v1",
    "create --name late -p 127.0.0.1:8080:80 app:v1",
)
COMMANDS = (
    "network create --subnet 10.9.0.0/24 --gateway 10.9.0.254 --ip-range 10.9.0.64/26 --label a=b --internal back",
    "network create next",
    "network connect --ip 10.9.0.70 --alias api back both",
    "start web both beside linked on-host",
    "start late",
    "network connect --ip 10.9.0.90 --alias second back late",
    "kill web",
    "rm -v web",
    "rename both one",
    "tag app:v1 app:prod",
    "rmi app:v1",
    "rmi app:prod",
    "rmi alone:v1",
)
ITS_OWN = frozenset({"pid", "carrier", "env", "hostname", "Hostname", "CgroupnsMode", "ConsoleSize"})
"""Values that depend on the engine's host, its key store, and its client's terminal."""


def without_ids(text: str) -> str:
    return re.sub(r"\b[0-9a-f]{12}\b", "<id>", text)


def comparable(world: StateAt) -> dict[str, Any]:
    """Return all existing objects, with names instead of ids, and without times."""
    names = {state.container_id: f"<{state.name}>" for state in world.living("container")}
    names |= {state.network_id: f"<network {state.settings.name}>" for state in world.living("network")}

    def result(value: Any, key: str = "") -> Any:
        if key in ITS_OWN or key.endswith(("_at", "_since")):
            return None
        if isinstance(value, dict):
            return {named(name): result(item, name) for name, item in value.items()}
        if isinstance(value, list):
            return [result(item) for item in value if item != gethostname()]
        return named(value) if isinstance(value, str) else value

    def named(text: str) -> str:
        for identifier, name in names.items():
            text = text.replace(identifier, name).replace(identifier[:12], name)
        return re.sub(r"\b[0-9a-f]{64}\b", "<id>", text)

    results: dict[str, Any] = {}
    for key, value in states(world).items():
        results.setdefault(named(key), []).append(result(value))
    return {key: without_defaults(sorted(values, key=json.dumps)) for key, values in results.items()}


@pytest.mark.slow
def test_fork_predicts_the_state_of_a_real_engine(engine: Engine) -> None:
    engine.cli("create", "--name", "base", "busybox", "true")
    changes = ("EXPOSE 80", "VOLUME /data", 'CMD ["sleep", "1000"]', "ENV A=b", "LABEL version=1", "STOPSIGNAL SIGKILL")
    engine.cli("commit", *(word for change in changes for word in ("-c", change)), "base", "app:v1")
    engine.cli("commit", "-c", "LABEL alone=1", "base", "alone:v1")
    engine.cli("rm", "base")
    for command_line in PREPARATION:
        engine.cli(*shlex.split(command_line))
    with LogReader(engine.data_root / "events.db", CODEC) as reader:
        world = state_at(reader, ALL_DECIDERS, reader.head)
        time_ns = next(reader.newest_first(upto=reader.head)).time_ns
    what_ifs = [what_if for command_line in COMMANDS for what_if in parse_what_if(command_line, time_ns)]
    result = fork(world, what_ifs, time_ns=time_ns)

    refused = {}
    for command_line in COMMANDS:
        ran = engine.cli(*shlex.split(command_line), check=False)
        if ran.returncode:
            refused[command_line] = ran.stderr
    assert list(refused) == [refusal.request for refusal in result.refused] == ["start late", "rmi app:prod"], refused
    assert all(without_ids(refusal.message) in without_ids(refused[refusal.request]) for refusal in result.refused)

    with LogReader(engine.data_root / "events.db", CODEC) as reader:
        forked_state = state_at(reader, ALL_DECIDERS, reader.head)
    differences = fields_between(comparable(world), comparable(forked_state))
    assert [(difference.path, difference.before, difference.after) for difference in differences] == []
