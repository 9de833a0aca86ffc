"""Random projects are deployed with the real Compose. Then an update is rolled back, or a removal is undone.

`ISHMAEL_SAMPLES` is the number of seeds.
"""

import copy
import io
import json
import random
import tarfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.undo.conftest import ANY_DISK, undo_flag
from tests.sampling import sample_size
from tests.support.clients import compose
from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.engine import Engine, running_engine
from tests.support.images import busybox_layer, image_of

pytestmark = [pytest.mark.root, pytest.mark.slow]

Document = dict[str, Any]
"""A Compose file, or a part of it."""

SEEDS = range(sample_size(2, long=60))
SERVICES = ("db", "app", "worker", "proxy")
"""A service may refer to those before it."""
LABEL = "has-data=yes"
SETTINGS: dict[str, tuple[Any, ...]] = {
    "image": ("busybox", "other"),
    "environment": (None, {"MODE": "a"}, {"MODE": "b", "EXTRA": "1"}),
    "labels": (None, {"tier": "a"}),
    "restart": (None, "always", "unless-stopped"),
    "mem_limit": (None, "64m"),
    "scale": (None, 2, 3),
    "volumes": (None, ["data:/data"], ["data:/data:ro", "/cache"], ["/cache"]),
    "networks": (None, ["back"], ["default", "back"], {"back": {"aliases": ["extra"]}}),
    "configs": (None, ["settings"]),
}
RESOURCES: dict[tuple[str, str], tuple[Document, ...]] = {
    ("volumes", "data"): ({"labels": [LABEL]}, {"labels": [LABEL], "name": "renamed"}),
    ("networks", "back"): ({}, {"name": "renamed"}, {"internal": True}),
    ("configs", "settings"): ({"content": "one"}, {"content": "two"}),
}


def change_setting(file: Document, chance: random.Random) -> None:
    service, key = chance.choice(list(file["services"].values())), chance.choice(list(SETTINGS))
    service[key] = chance.choice(SETTINGS[key])


def change_resource(file: Document, chance: random.Random) -> None:
    kind, name = chance.choice(list(RESOURCES))
    file[kind][name] = chance.choice(RESOURCES[kind, name])


def change_relation(file: Document, chance: random.Random) -> None:
    name = chance.choice(SERVICES[1:])
    if name in file["services"]:
        other = chance.choice(SERVICES[: SERVICES.index(name)])
        file["services"][name]["relation"] = (chance.choice(("depends_on", "network_mode", "volumes_from")), other)


def add_or_remove_service(file: Document, chance: random.Random) -> None:
    name = chance.choice(SERVICES[2:])
    if file["services"].pop(name, None) is None:
        file["services"][name] = {}


EDITS: tuple[Callable[[Document, random.Random], None], ...] = (
    *(3 * [change_setting]),
    change_resource,
    change_relation,
    add_or_remove_service,
)


def random_file(chance: random.Random) -> Document:
    file: Document = {kind: {name: values[0]} for (kind, name), values in RESOURCES.items()}
    file["services"] = {name: {} for name in SERVICES[:3]}
    for edit in chance.choices(EDITS, k=14):
        edit(file, chance)
    return file


def rendered(file: Document) -> str:
    """Return a valid Compose file: without settings that exclude each other, or that refer to a missing service."""
    services: Document = {}
    for name in filter(file["services"].__contains__, SERVICES):
        service = {"image": "busybox", "pull_policy": "never", "command": "sleep 1000", "stop_signal": "SIGKILL"}
        services[name] = service = service | {key: value for key, value in file["services"][name].items() if value}
        relation, other = service.pop("relation", ("", ""))
        if other in services and relation == "network_mode":
            service.pop("networks", None)
            services[other].pop("scale", None)
            service[relation] = f"service:{other}"
        elif other in services:
            services[other].pop("scale", None)
            service[relation] = [other]
        if "scale" not in service and name == "proxy" and "network_mode" not in service:
            service |= {"ports": ["8080:80"], "command": "httpd -f"}
    return json.dumps({**file, "services": services})


def read_file(engine: Engine, container_id: str, path: str) -> bytes | None:
    status, archive = engine.request("GET", f"/containers/{container_id}/archive?path={path}")
    if status == 404:
        return None
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        return tar.extractfile(tar.next()).read()


def write_data(engine: Engine, text: str) -> None:
    for name in engine.out("volume", "ls", "-q", "--filter", f"label={LABEL}").split():
        (engine.data_root / "volumes" / name / "_data/file").write_text(text)


def observed(engine: Engine) -> Document:
    """Return what a user sees of the running containers, by their names."""
    containers = [engine.json(f"/containers/{row['Id']}/json") for row in engine.json("/containers/json")]
    names = {container["Id"]: container["Name"] for container in containers}
    result = {}
    for container in containers:
        config, host = container["Config"], container["HostConfig"]
        kind, _, owner = host["NetworkMode"].partition(":")
        mounts = {mount["Destination"]: (mount["Name"], mount["RW"]) for mount in container["Mounts"]}
        result[container["Name"]] = {
            "id": container["Id"],
            "image": container["Image"],
            "environment": sorted(config["Env"]),
            "tier": config["Labels"].get("tier"),
            "host": [host[key] or None for key in ("RestartPolicy", "Memory", "PortBindings")],
            "anonymous volume": mounts.pop("/cache", None),
            "mounts": mounts,
            "owner of the network": names.get(owner, f"/{owner}") if kind == "container" else None,
            "networks": {
                name: (engine.json(f"/networks/{name}")["Internal"], set(endpoint["Aliases"] or ()))
                for name, endpoint in container["NetworkSettings"]["Networks"].items()
            },
            "settings": read_file(engine, container["Id"], "/settings"),
            "data": read_file(engine, container["Id"], "/data/file"),
        }
    return result


@pytest.fixture(scope="module")
def module_engine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    """An engine with the current Compose, because 2.26 does not replace a container whose volume was renamed."""
    with running_engine(undo_flag(tmp_path_factory.mktemp("etc"), {**ANY_DISK})) as engine:
        compose.install_current_plugin(engine)
        install_cli_plugins(engine)
        yield engine


@pytest.fixture
def project(engine: Engine, tmp_path: Path) -> Iterator[compose.Project]:
    engine.request(
        "POST", "/images/load?quiet=1", image_of(busybox_layer(), Env=["A=1"]).docker_archive("other:latest")
    )
    yield compose.Project(engine, tmp_path)
    engine.request("DELETE", "/upgrades/shop")


@pytest.mark.parametrize("seed", SEEDS)
def test_an_upgrade_does_what_compose_up_does_and_its_rollback_restores_the_previous_state(
    engine: Engine, project: compose.Project, seed: int
) -> None:
    chance = random.Random(seed)
    old = random_file(chance)
    new = copy.deepcopy(old)
    for edit in chance.choices(EDITS, k=chance.randint(1, 6)):
        edit(new, chance)
    new["services"][chance.choice(SERVICES[:2])]["environment"] = {"VERSION": "2"}
    print(rendered(old), rendered(new), sep="\n")

    project.write(compose=rendered(old))("up", "-d")
    write_data(engine, "old")
    before = observed(engine)
    report = project.write(compose=rendered(new)).upgrade("--remove-orphans", "--retry", *new["services"])
    assert "is up to date" in project.upgrade()
    engine.cli("rollback", *(["--with-data"] if "The snapshot covers" in report else []), "shop")
    assert observed(engine) == before

    project.upgrade("--remove-orphans", "--retry", *new["services"])
    after = observed(engine)
    project("up", "-d", "--remove-orphans")
    assert observed(engine) == after


@pytest.mark.parametrize("seed", SEEDS)
def test_an_undo_restores_the_previous_state(engine: Engine, project: compose.Project, seed: int) -> None:
    chance = random.Random(seed)
    file = rendered(random_file(chance))
    removal = chance.choice(("down", "down -v", "down -v --rmi all", "rm -fsv"))
    print(file, removal, sep="\n")
    project.write(compose=file)("up", "-d")
    if chance.random() < 0.3:
        project("up", "-d", "--force-recreate")
    write_data(engine, "old")
    before = observed(engine)

    project(*removal.split())
    engine.cli("undo")
    assert observed(engine) == before
