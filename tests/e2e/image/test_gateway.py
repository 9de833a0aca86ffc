"""Images behind a gateway such as lscr.io, for each part of the engine that reads from a registry."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from engine.aggregates.values.image.descriptor import OCI_INDEX
from tests.support.clients import compose
from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.commands.registries import registry_beside
from tests.support.engine import Engine, running_engine
from tests.support.images import ARCHITECTURE, PLATFORM, busybox_image
from tests.support.servers.gateway import OWNER, gateway_to
from tests.support.servers.registry import TestRegistry

pytestmark = [pytest.mark.root, pytest.mark.slow]
Site = tuple[Engine, TestRegistry, str]
FIRST, SECOND = (busybox_image(Cmd=["sleep", "1000"], Env=["PATH=/bin", f"VERSION={number}"]) for number in (1, 2))


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    """Yield an engine, a registry, and the name that the registry's `app` has at the gateway."""
    with (
        running_engine() as engine,
        registry_beside(engine, tmp_path / "registry") as registry,
        gateway_to(registry) as gateway,
    ):
        compose.install_plugin(engine)
        install_cli_plugins(engine)
        yield engine, registry, f"{gateway}/app"


def test_an_upgrade_reads_digests_and_leaves_no_old_image(site: Site, tmp_path: Path) -> None:
    engine, registry, name = site
    service = {"image": f"{name}:1", "stop_signal": "SIGKILL"}
    project = compose.Project(engine, tmp_path).write(compose=json.dumps({"services": {"app": service}}))
    registry.push(f"{OWNER}/app", "1", FIRST)
    project("up", "-d")
    registry.push(f"{OWNER}/app", "1", SECOND)
    words = ("upgrade", "--project-directory", str(tmp_path), "-p", project.name)
    assert "app" in engine.cli(*words, "--dry-run", check=False).stdout
    project.upgrade("--min-age=1ms")
    assert engine.json("/containers/shop-app-1/json")["Image"] == SECOND.image_id
    project("down")
    registry.push(f"{OWNER}/app", "1", FIRST)
    engine.cli("pull", f"{name}:1")
    assert engine.out("images", "-q", "--no-trunc", "--filter=dangling=true") == SECOND.image_id


def test_a_build_imports_its_cache(site: Site, tmp_path: Path) -> None:
    engine, registry, name = site
    registry.push(f"{OWNER}/app", "1", FIRST)
    (context := tmp_path / "context").mkdir()
    (context / "Dockerfile").write_text(f"FROM {name}:1\nRUN cat /proc/sys/kernel/random/uuid > /id\n")
    engine.cli("build", "-t=built", f"--cache-to=type=registry,ref={registry.address}/{OWNER}/app:cache", str(context))
    first_id = engine.out("run", "--rm", "built", "cat", "/id")
    engine.cli("rmi", "built")
    engine.cli("builder", "prune", "-af")
    engine.cli("build", "-t=built", f"--cache-from=type=registry,ref={name}:cache", str(context))
    assert engine.out("run", "--rm", "built", "cat", "/id") == first_id


def test_a_pinned_image_with_an_inner_index_runs_survives_a_prune_and_can_be_passed_on(
    site: Site, tmp_path: Path
) -> None:
    engine, registry, name = site
    inner = registry.push_index(f"{OWNER}/app", "inner", {PLATFORM: FIRST})
    kind = "application/vnd.docker.distribution.manifest.list.v2+json"
    size = len(registry.read(f"/v2/{OWNER}/app/manifests/{inner}", Accept=kind))
    entry = {
        "mediaType": kind,
        "digest": inner,
        "size": size,
        "platform": {"os": "linux", "architecture": ARCHITECTURE},
    }
    index = json.dumps({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [entry]}).encode()
    pinned = f"{name}:1@{registry.push_manifest(f'{OWNER}/app', '1', index, OCI_INDEX)}"
    assert engine.out("run", "--rm", pinned, "sh", "-c", "echo $VERSION") == "1"
    engine.cli("rmi", pinned)
    engine.cli("undo")
    engine.restart()
    engine.cli("image", "prune", "-f")
    copy = f"{registry.address}/copy:1"
    engine.cli("tag", pinned, copy)
    engine.cli("push", copy)
    engine.cli("save", "-o", str(tmp_path / "saved.tar"), copy)
    engine.cli("rmi", copy, pinned)
    engine.forget()
    engine.cli("load", "-i", str(tmp_path / "saved.tar"))
    assert engine.out("run", "--rm", "--pull=never", copy, "sh", "-c", "echo $VERSION") == "1"
