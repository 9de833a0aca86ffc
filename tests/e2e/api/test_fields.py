"""Every response has the fields of moby's API types, and no others.

tests/unit/api/moby-fields.json contains moby's types as data: their fields, each with its type (`[]` a list, `{}` a map
of it; nothing for a plain value). `?`: omitted if empty (omitempty, omitzero). `*`: a pointer, omitted if nil. `~`:
empty or omitted, depending on the release of Go. Clients such as Ansible compare each field of the response with their
request.
"""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.engine import Engine

TYPES: dict[str, dict[str, str]] = json.loads((Path(__file__).parents[2] / "unit/api/moby-fields.json").read_text())
TYPES["image.Metadata"]["LastUsedTime"] = ""  # docs/reference/api-extensions.md
EMPTY = (None, "", 0, False, [], {})


def differences(kind: str, value: Any, path: str = "") -> Iterator[str]:
    """Yield the differences between a value and moby's type."""
    if kind[:2] == "[]":
        for item in value or ():
            yield from differences(kind[2:], item, f"{path}[]")
    elif kind[:2] == "{}":
        for item in (value or {}).values():
            yield from differences(kind[2:], item, f"{path}{{}}")
    elif kind in TYPES and isinstance(value, dict):
        fields = TYPES[kind]
        yield from (f"{path}.{name} is unknown" for name in value if name not in fields)
        for name, field in fields.items():
            if name not in value:
                if field[:1] not in ("?", "*", "~"):
                    yield f"{path}.{name} is missing"
            elif (field[:1] == "?" and value[name] in EMPTY) or (field[:1] == "*" and value[name] is None):
                yield f"{path}.{name} is empty"
            else:
                yield from differences(field.lstrip("?*~"), value[name], f"{path}.{name}")


@pytest.fixture(scope="module")
def objects(module_engine: Engine) -> Engine:
    """One object of each kind, with many options and with none."""
    engine = module_engine
    engine.post("/networks/create", {"Name": "front", "IPAM": {"Config": [{"Subnet": "10.88.0.0/24"}]}})
    engine.post("/volumes/create", {"Name": "data"})
    mounts = [
        {"Type": "volume", "Source": "data", "Target": "/a"},
        {"Type": "volume", "Source": "data", "Target": "/b", "VolumeOptions": {"NoCopy": True}},
        {"Type": "bind", "Source": "/tmp", "Target": "/c", "ReadOnly": True},
        {"Type": "bind", "Source": "/tmp", "Target": "/d", "BindOptions": {"NonRecursive": True}},
        {"Type": "tmpfs", "Target": "/e", "TmpfsOptions": {"SizeBytes": 1 << 20}},
        {"Type": "image", "Source": "busybox", "Target": "/f"},
    ]
    health = {"Test": ["CMD", "true"], "Interval": 1_000_000_000}
    many: dict[str, Any] = {
        "Image": "busybox", "Cmd": ["sleep", "1000"], "Healthcheck": health,
        "ExposedPorts": {"80/tcp": {}, "81/tcp": {}},
        "HostConfig": {
            "Mounts": mounts, "NetworkMode": "front", "PortBindings": {"80/tcp": [{"HostPort": "0"}]},
            "Ulimits": [{"Name": "nofile", "Soft": 1000, "Hard": 1000}], "Binds": ["/tmp:/g"],
        },
    }  # fmt: skip
    for name, body in (("many", many), ("none", {"Image": "busybox", "Cmd": ["sleep", "1000"]})):
        engine.post(f"/containers/create?name={name}", body)
        engine.cli("start", name)
    engine.wait_for(lambda: engine.json("/containers/many/json")["State"]["Health"]["Log"])
    return engine


ANSWERS = {
    "/containers/many/json": "container.InspectResponse",
    "/containers/none/json?size=1": "container.InspectResponse",
    "/containers/json": "[]container.Summary",
    "/containers/json?size=1": "[]container.Summary",
    "/containers/many/stats?stream=0": "container.StatsResponse",
    "/containers/many/changes": "[]container.FilesystemChange",
    "/containers/many/top": "container.TopResponse",
    "/images/busybox/json": "image.InspectResponse",
    "/images/busybox/json?manifests=1": "image.InspectResponse",
    "/images/json": "[]image.Summary",
    "/images/json?manifests=1&shared-size=1": "[]image.Summary",
    "/images/busybox/history": "[]image.HistoryResponseItem",
    "/networks": "[]network.Summary",
    "/networks/front": "network.Inspect",
    "/networks/bridge": "network.Inspect",
    "/volumes": "volume.ListResponse",
    "/volumes/data": "volume.Volume",
    "/info": "system.Info",
    "/version": "system.VersionResponse",
    "/system/df?verbose=1": "system.DiskUsage",
}


@pytest.mark.parametrize("path", ANSWERS)
def test_an_answer_has_the_fields_of_mobys_type(objects: Engine, path: str) -> None:
    mismatches = sorted(set(differences(ANSWERS[path], objects.json("/v1.53" + path))))
    assert not mismatches


def test_an_exec_and_events_have_the_fields_of_mobys_types(objects: Engine) -> None:
    exec_id = objects.create_exec("none", "true", AttachStdout=True)
    mismatches = set(differences("container.ExecInspectResponse", objects.json(f"/v1.53/exec/{exec_id}/json")))
    until = objects.json("/info")["SystemTime"]
    lines = objects.request("GET", f"/v1.53/events?since=1&until={until}")[1]
    for line in lines.splitlines():
        mismatches |= set(differences("events.Message", json.loads(line)))
    assert lines
    assert not sorted(mismatches)
