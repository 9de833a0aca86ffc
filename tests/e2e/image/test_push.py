"""Pushes with the real CLI to a real registry on the engine's own loopback, and the resulting contents of the
registry."""

import contextlib
import json
import socket
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from engine.aggregates.values.image.descriptor import DOCKER_MANIFEST, OCI_MANIFEST
from tests.support.audit import settled_without_leaks
from tests.support.commands.registries import pushed, registry_beside, remove_all
from tests.support.engine import Engine, running_engine
from tests.support.images import busybox_layer, image_of, layer_of
from tests.support.network.neighbour_host import standing_in
from tests.support.security.user_namespaces import copy_of_etc
from tests.support.servers.registry import RegistryRunner, TestRegistry, tool

pytestmark = [pytest.mark.root, pytest.mark.core]
IMAGE = image_of(layer_of({"hello": b"hello\n"}), layer_of({"below": None, "below/more": b"more\n"}), Cmd=["/hello"])


@pytest.fixture(scope="module")
def module_engine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with running_engine(etc=copy_of_etc(tmp_path_factory.mktemp("etc") / "etc")) as engine:
        yield engine


@pytest.fixture
def images(engine: Engine) -> Iterator[Engine]:
    yield engine
    remove_all(engine)


@pytest.fixture
def registry(images: Engine, any_registry: RegistryRunner) -> Iterator[TestRegistry]:
    with any_registry() as running:
        yield running


@pytest.mark.slow
def test_a_pulled_image_has_the_same_digests_wherever_it_is_pushed(images: Engine, registry: TestRegistry) -> None:
    """The same manifest byte for byte. A layer is mounted from its source, and found the second time."""
    manifest_digest = registry.push("app", "v1", IMAGE)
    images.cli("pull", "-q", f"{registry.address}/app:v1")
    name = f"{registry.address}/sub/copy:v2"
    images.cli("tag", f"{registry.address}/app:v1", name)
    output = images.out("push", name)
    assert f"The push refers to repository [{registry.address}/sub/copy]" in output
    for diff_id in IMAGE.diff_ids:
        assert f"{diff_id[7:19]}: Mounted from app" in output
    assert output.splitlines()[-1] == f"v2: digest: {manifest_digest} size: {len(IMAGE.manifest)}"
    assert f"{IMAGE.diff_ids[0][7:19]}: Layer already exists" in images.out("push", name)
    digests = images.json(f"/images/{name}/json")["RepoDigests"]
    assert sorted(digests) == [
        f"{registry.address}/app@{manifest_digest}",
        f"{registry.address}/sub/copy@{manifest_digest}",
    ]
    remove_all(images)
    assert f"Digest: {manifest_digest}" in images.out("pull", name)
    assert images.out("inspect", "-f", "{{.Id}}", name) == IMAGE.image_id


@pytest.mark.slow
def test_a_committed_and_an_imported_image_can_be_pulled_again(
    images: Engine, registry: TestRegistry, tmp_path: Path
) -> None:
    """Layers that were never compressed, one of them with an OCI base image; containers see the written
    files."""
    registry.push("base", "v1", image_of(busybox_layer(), oci=True, Env=["PATH=/bin", "FROM=base"]))
    name = f"{registry.address}/mine"
    images.cli("run", "--name", "writer", f"{registry.address}/base:v1", "sh", "-c", "echo written > /note")
    image_id = images.out("commit", "writer", f"{name}:committed")
    archive = tmp_path / "root.tar"
    archive.write_bytes(layer_of({"file": b"imported\n"}))
    imported_id = images.out("import", str(archive), f"{name}:imported")
    output = images.out("push", "-a", name)
    assert output.count("digest: sha256:") == 2
    assert "Mounted from base" in output
    for tag, kind in (("committed", OCI_MANIFEST), ("imported", DOCKER_MANIFEST)):
        response = registry.request("GET", f"/v2/mine/manifests/{tag}", Accept=f"{OCI_MANIFEST}, {DOCKER_MANIFEST}")
        assert response.headers["Content-Type"] == kind
    manifest_digest = pushed(output)
    assert f"{name}@{manifest_digest}" in images.json(f"/images/{name}:imported/json")["RepoDigests"]
    images.cli("rm", "writer")
    remove_all(images)
    for tag, expected in (("committed", image_id), ("imported", imported_id)):
        images.cli("pull", "-q", f"{name}:{tag}")
        assert images.out("inspect", "-f", "{{.Id}}", f"{name}:{tag}") == expected
    assert images.out("run", "--rm", f"{name}:committed", "cat", "/note") == "written"
    assert pushed(images.out("push", f"{name}:imported")) == manifest_digest


def test_invalid_pushes_are_refused_as_in_docker(images: Engine, registry: TestRegistry) -> None:
    """Unknown repository, unknown tag, and no registry at the address."""
    images.cli("tag", "busybox", f"{registry.address}/box:v1")
    before = images.json("/images/busybox/json")["RepoDigests"]
    for name, message in (
        ("nosuch/thing", "An image does not exist locally with the tag: nosuch/thing"),
        (f"{registry.address}/box:v2", f"tag does not exist: {registry.address}/box:v2"),
    ):
        done = images.cli("push", name, check=False)
        assert done.returncode == 1
        assert message in done.stderr
    images.cli("tag", "busybox", "127.0.0.1:1/box:v1")
    done = images.cli("push", "127.0.0.1:1/box:v1", check=False)
    assert done.returncode == 1
    assert "dial tcp 127.0.0.1:1: connect: connection refused" in done.stderr
    assert images.json("/images/busybox/json")["RepoDigests"] == before


def test_a_private_registry_accepts_pushes_only_with_the_password(images: Engine, any_registry: RegistryRunner) -> None:
    with any_registry(users={"jonah": "whale"}) as registry:
        name = f"{registry.address}/secret:v1"
        images.cli("tag", "busybox", name)
        done = images.cli("push", name, check=False)
        assert done.returncode == 1
        assert registry.no_credentials in done.stderr
        images.cli("login", "-u", "jonah", "--password-stdin", registry.address, data="whale")
        manifest_digest = pushed(images.out("push", name))
        assert manifest_digest.startswith("sha256:")
        images.cli("logout", registry.address)
        assert registry.request("HEAD", f"/v2/secret/manifests/{manifest_digest}").status == 200
    stored = subprocess.run(["grep", "-rl", "whale", str(images.data_root)], capture_output=True, check=False)
    assert stored.stdout == b"", "the password stands in a file"
    assert "/blobs/uploads/" not in images.log.read_text(), "who knows an upload's place can write there"


def test_docker_py_reads_the_progress_and_events_report_the_push(images: Engine, registry: TestRegistry) -> None:
    repository = f"{registry.address}/box"
    images.cli("tag", "busybox", f"{repository}:v1")
    with images.client() as client:
        lines = list(client.images.push(repository, tag="v1", stream=True, decode=True))
    statuses = [line.get("status") for line in lines]
    assert {"Preparing", "Pushing", "Pushed"} <= set(statuses)
    moving = [line for line in lines if line.get("status") == "Pushing"]
    assert all(line["progressDetail"]["current"] <= line["progressDetail"]["total"] for line in moving)
    aux = lines[-1]["aux"]
    assert aux["Tag"] == "v1"
    assert aux["Size"] > 0
    output = images.out(
        "events", "--since", "1", "--until", str(time.time()), "--filter", "event=push", "--format", "{{json .Actor}}"
    )
    actor = json.loads(output.splitlines()[-1])
    assert (actor["ID"], actor["Attributes"]["name"]) == (f"{repository}:v1", repository)


def test_an_engine_killed_in_the_middle_of_a_push_pushes_again(images: Engine, tmp_path: Path) -> None:
    """The attempt is recorded as failed, nothing is left of it, and the next one succeeds."""
    with standing_in(images.name), socket.create_server(("127.0.0.1", 0)) as silent:
        port = silent.getsockname()[1]
        name = f"127.0.0.1:{port}/box:v1"
        images.cli("tag", "busybox", name)
        pushing = subprocess.Popen(
            [tool("docker"), "push", name],
            env=images.environment, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
        )  # fmt: skip
        try:
            silent.settimeout(60)
            with contextlib.closing(silent.accept()[0]):
                images.kill()
        finally:
            pushing.kill()
            pushing.wait()
    images.start()
    settled_without_leaks(images)
    assert "failed: interrupted by a restart of the engine" in images.replay("log").stdout
    with registry_beside(images, tmp_path) as registry:
        again = f"{registry.address}/box:v1"
        images.cli("tag", "busybox", again)
        manifest_digest = pushed(images.out("push", again))
        assert registry.request("HEAD", f"/v2/box/manifests/{manifest_digest}").status == 200
