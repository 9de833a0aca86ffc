"""The limits on names, labels and similar settings, which the engine keeps in memory."""

import json

import pytest

pytestmark = pytest.mark.root
MIB = 1 << 20


def texts(size):
    """Return labels whose keys and values have `size` bytes together."""
    return {"a": "x" * (size // 2 - 1), "b": "x" * (size - size // 2 - 1)}


def post(engine, path, body=None):
    status, answer = engine.request("POST", path, body)
    return status, json.loads(answer or "{}").get("message", "")


def remove(engine, path):
    assert engine.request("DELETE", path)[0] < 300


def everything(engine):
    return [engine.json(path) for path in ("/containers/json?all=1", "/volumes", "/networks", "/images/json")]


HOSTS = [f"{'h' * 200}{number}:10.0.0.1" for number in range(6000)]
OVERSIZED = {
    "a container's labels": ("/containers/create", "Labels", {"Labels": texts(MIB + 1)}),
    "in another letter case": ("/containers/create", "labels", {"labels": texts(MIB + 1)}),
    "in bytes, not characters": ("/containers/create", "Labels", {"Labels": {"a": "€" * (MIB // 3 + 1)}}),
    "extra hosts": ("/containers/create", "ExtraHosts", {"HostConfig": {"ExtraHosts": HOSTS}}),
    "annotations": ("/containers/create", "Annotations", {"HostConfig": {"Annotations": texts(MIB + 1)}}),
    "aliases": (
        "/containers/create",
        "Aliases",
        {"NetworkingConfig": {"EndpointsConfig": {"bridge": {"Aliases": ["a" * 200] * 6000}}}},
    ),
    "a mount's labels": (
        "/containers/create",
        "Labels",
        {"HostConfig": {"Mounts": [{"Type": "volume", "Target": "/v", "VolumeOptions": {"Labels": texts(MIB + 1)}}]}},
    ),
    "a volume's labels": ("/volumes/create", "Labels", {"Name": "large", "Labels": texts(MIB + 1)}),
    "a network's labels": ("/networks/create", "Labels", {"Name": "large", "Labels": texts(MIB + 1)}),
}


@pytest.mark.parametrize("case", OVERSIZED)
def test_a_setting_of_more_than_a_mebibyte_is_refused(engine, case):
    path, field, body = OVERSIZED[case]
    before = everything(engine)
    status, message = post(engine, path, {"Image": "busybox", **body})
    assert status == 400
    assert message.startswith(f"the field {field} is too large: ")
    assert everything(engine) == before


def test_the_labels_of_an_image_count_for_its_containers(engine):
    labels = texts(MIB)
    assert post(engine, "/containers/create?name=full", {"Image": "busybox", "Labels": labels})[0] == 201
    assert engine.json("/containers/full/json")["Config"]["Labels"] == labels
    status, message = post(engine, "/commit?container=full&repo=full", {"Labels": {"c": "d"}})
    assert (status, message.partition(":")[0]) == (400, "the image's labels are too large")

    assert post(engine, "/commit?container=full&repo=full")[0] == 201
    status, message = post(engine, "/containers/create", {"Image": "full", "Labels": {"c": "d"}})
    assert (status, message.partition(":")[0]) == (400, "the labels of the container and its image are too large")
    remove(engine, "/containers/full")
    remove(engine, "/images/full")


def test_arguments_and_the_environment_may_be_larger(engine):
    large = [f"A{number}={'x' * 100_000}" for number in range(12)]
    assert post(engine, "/containers/create?name=long", {"Image": "busybox", "Env": large, "Cmd": large})[0] == 201
    remove(engine, "/containers/long")


def test_names_have_a_limit(engine):
    longest = "n" * 1024
    refused = "name too long: 1025 bytes, and the limit is 1024"
    assert post(engine, f"/containers/create?name={longest}n", {"Image": "busybox"}) == (400, f"container {refused}")
    assert post(engine, "/networks/create", {"Name": f"{longest}n"}) == (400, f"network {refused}")
    assert post(engine, f"/containers/create?name={longest}", {"Image": "busybox"})[0] == 201
    status, message = post(engine, f"/containers/{longest}/rename?name={longest}n")
    assert status == 400
    assert message.endswith(refused)
    remove(engine, f"/containers/{longest}")
