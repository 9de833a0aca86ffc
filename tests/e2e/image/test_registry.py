"""Images and a registry on the engine's own loopback: pull, login, tag, save, load, remove."""

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import docker
import pytest

from tests.support.commands.registries import IMAGE, remove_all
from tests.support.engine import Engine, running_engine
from tests.support.images import (
    OTHER_PLATFORM,
    PLATFORM,
    busybox_layer,
    digest,
    image_of,
    layer_of,
)
from tests.support.network.neighbour_host import standing_in
from tests.support.parts.registry_client import answer, serving
from tests.support.security.user_namespaces import copy_of_etc
from tests.support.servers.registry import RegistryRunner, running_registry, tool

pytestmark = pytest.mark.root


@pytest.fixture(scope="module")
def module_engine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with running_engine(etc=copy_of_etc(tmp_path_factory.mktemp("etc") / "etc")) as engine:
        yield engine


@pytest.fixture
def images(engine: Engine) -> Iterator[Engine]:
    yield engine
    remove_all(engine)


@pytest.mark.slow
def test_pull_tag_inspect_remove(images: Engine, any_registry: RegistryRunner) -> None:
    """By tag, by digest, and again: existing content is not fetched."""
    with any_registry() as registry:
        digest = registry.push("app", "v1", IMAGE)
        name = f"{registry.address}/app:v1"
        output = images.out("pull", name)
        assert f"Digest: {digest}" in output
        assert f"Status: Downloaded newer image for {name}" in output
        assert f"Status: Image is up to date for {name}" in images.out("pull", name)
        assert images.out("inspect", "-f", "{{.Id}}", name) == IMAGE.image_id
        images.cli("tag", name, "mine:v2")
        assert images.out("images", "-q", "--no-trunc", "mine") == IMAGE.image_id
        assert "Untagged" in images.out("rmi", "mine:v2")
        assert f"Deleted: {IMAGE.image_id}" in images.out("rmi", name)
        images.cli("pull", "-q", f"{registry.address}/app@{digest}")
        assert images.out("images", "-a", "--digests", "--format", "{{.Digest}}", f"{registry.address}/app") == digest
        assert "not found" in images.cli("pull", f"{registry.address}/app:nosuch", check=False).stderr


@pytest.mark.slow
def test_an_image_may_have_more_layers_than_dockers_classic_store_takes(images: Engine, tmp_path: Path) -> None:
    """An image with 135 layers is built and runs. More than an overlay takes are refused."""
    more = [layer_of({f"f{number}": f"{number}\n".encode()}) for number in range(499)]
    over = image_of(busybox_layer(), *more)
    (tmp_path / "base.tar").write_bytes(image_of(busybox_layer(), *more[:133]).docker_archive("base:134"))
    images.cli("load", "-i", str(tmp_path / "base.tar"))
    images.request("POST", "/build?t=built:135", layer_of({"Dockerfile": b"FROM base:134\nRUN cp /f132 /copy"}))
    assert images.out("run", "--rm", "built:135", "cat", "/f0", "/copy").split() == ["0", "132"]
    archive = tmp_path / "deep.tar"
    archive.write_bytes(over.docker_archive("deep:500"))
    assert "max depth exceeded" in images.cli("load", "-i", str(archive), check=False).stderr
    assert images.out("images", "-q", "deep") == ""


def test_run_pulls_a_missing_image(images: Engine, any_registry: RegistryRunner) -> None:
    """After a 404 of create, the CLI pulls the image and repeats the request."""
    with any_registry() as registry:
        manifest = registry.push("app", "v1", IMAGE)
        name = f"{registry.address}/app:v1"
        done = images.cli("run", "--rm", name, check=False)
        container = images.out("create", name)
        for shape in (images.json(f"/containers/{container}/json"), *images.json("/containers/json?all=1")):
            descriptor = shape["ImageManifestDescriptor"]
            assert (descriptor["digest"], descriptor["platform"]["os"]) == (manifest, "linux")
        assert "ImageManifestDescriptor" not in images.json(f"/v1.47/containers/{container}/json")
        images.cli("rm", container)
        assert f"Unable to find image '{name}' locally" in done.stderr
        assert done.returncode == 126, "/hello is no program"


def test_a_registry_with_a_password(images: Engine, any_registry: RegistryRunner) -> None:
    """Refused before login and with the wrong password; login stores what X-Registry-Auth later contains."""
    with any_registry(users={"jonah": "whale"}) as registry:
        registry.push("secret", "v1", IMAGE)
        name = f"{registry.address}/secret:v1"
        assert registry.no_credentials in images.cli("pull", name, check=False).stderr
        wrong = images.cli("login", "-u", "jonah", "--password-stdin", registry.address, data="fish", check=False)
        assert registry.wrong_login in wrong.stderr
        output = images.cli("login", "-u", "jonah", "--password-stdin", registry.address, data="whale")
        assert "Login Succeeded" in output.stdout
        assert images.out("pull", "-q", name) == name
        images.cli("logout", registry.address)
        images.cli("rmi", name)
        assert registry.no_credentials in images.cli("pull", name, check=False).stderr
    stored = subprocess.run(["grep", "-rl", "whale", str(images.data_root)], capture_output=True, check=False)
    assert stored.stdout == b"", "the password stands in a file"


def test_the_registry_is_asked_about_an_image(images: Engine, any_registry: RegistryRunner) -> None:
    """With docker-py; nothing is pulled."""
    with any_registry(users={"jonah": "whale"}) as registry, images.client() as client:
        manifest_digest = registry.push_index("app", "v1", {PLATFORM: IMAGE})
        name, login = f"{registry.address}/app:v1", {"username": "jonah", "password": "whale"}
        data = client.images.get_registry_data(name, auth_config=login)
        assert data.id == manifest_digest
        assert data.has_platform(PLATFORM)
        assert not data.has_platform(OTHER_PLATFORM)
        alone = f"{registry.address}/app@{digest(IMAGE.manifest)}"
        assert client.images.get_registry_data(alone, auth_config=login).has_platform(PLATFORM)
        for credentials, reference, status in ((None, name, 401), (login, f"{registry.address}/app:v2", 404)):
            with pytest.raises(docker.errors.APIError) as refused:
                client.images.get_registry_data(reference, auth_config=credentials or {"username": ""})
            assert refused.value.status_code == status
    assert images.out("images", "-q", f"{registry.address}/app") == ""


def test_a_registry_is_searched(images: Engine) -> None:
    results = [
        {"name": "sea/whale", "description": "white", "star_count": 12, "is_official": False, "is_automated": False},
        {"name": "whale", "description": "", "star_count": 3, "is_official": True, "is_automated": True},
    ]

    def handle(request: Any) -> None:
        answer(request, 200, json.dumps({"results": results}).encode())

    with standing_in(images.name), serving(handle) as server:
        term = f"{server.address}/whale"
        columns = "{{.Name}} {{.StarCount}} {{.IsOfficial}}"
        output = images.out("search", "--format", columns, "--limit", "5", term)
        assert sorted(output.splitlines()) == ["sea/whale 12 ", "whale 3 [OK]"]
        assert server.seen[-1][0] == "/v1/search?q=whale&n=5"
        assert images.out("search", "--format", "{{.Name}}", "--filter", "stars=10", term) == "sea/whale"
        assert images.out("search", "--format", "{{.Name}}", "--filter", "is-official=true", term) == "whale"
        assert "outside the range" in images.cli("search", "--limit", "101", term, check=False).stderr
    assert "connection refused" in images.cli("search", "127.0.0.1:1/whale", check=False).stderr


def test_custom_headers_are_forwarded_to_the_registry(images: Engine) -> None:
    """`X-Meta-...` of a pull, a push and a search; invalid credentials are ignored."""
    with standing_in(images.name), serving(lambda request: answer(request, 404, b"{}")) as server:
        images.cli("tag", "busybox", f"{server.address}/app:v1")
        sent = {"X-Meta-Ship": "Pequod", "X-Other": "no", "X-Registry-Auth": "%%%"}
        for method, path, status in (
            ("POST", f"/images/create?fromImage={server.address}/app&tag=v1", 404),
            ("POST", f"/images/{server.address}/app/push?tag=v1", 200),
            ("GET", f"/images/search?term={server.address}/app", 500),
        ):
            server.seen.clear()
            assert images.request(method, path, **sent)[0] == status
            assert server.seen, path
            for _, headers in server.seen:
                assert headers["X-Meta-Ship"] == "Pequod"
                assert not {"X-Other", "X-Registry-Auth", "Authorization"} & set(headers)
        images.cli("rmi", f"{server.address}/app:v1")


def test_an_unreachable_registry_is_reported(images: Engine) -> None:
    """An error message, and nothing is left."""
    done = images.cli("pull", "127.0.0.1:1/app", check=False)
    assert done.returncode == 1
    assert "connection refused" in done.stderr
    assert images.out("images", "127.0.0.1:1/app", "-q") == ""


def test_save_and_load_keep_the_ids(images: Engine, any_registry: RegistryRunner) -> None:
    """Save, remove and load give the same image with its layers and tags."""
    with any_registry() as registry:
        registry.push("app", "v1", IMAGE)
        images.cli("pull", "-q", f"{registry.address}/app:v1")
        images.cli("tag", f"{registry.address}/app:v1", "kept:v1")
        images.cli("rmi", f"{registry.address}/app:v1")
    before = images.json("/images/kept:v1/json")
    saved = subprocess.run(
        [tool("docker"), "save", "kept:v1", "busybox"], env=images.environment, capture_output=True, check=True
    ).stdout
    images.cli("rmi", "kept:v1")
    loaded = subprocess.run(
        [tool("docker"), "load"], env=images.environment, input=saved, capture_output=True, check=True
    ).stdout
    assert b"Loaded image: kept:v1" in loaded
    after = images.json("/images/kept:v1/json")
    assert (after["Id"], after["RootFS"]) == (before["Id"], before["RootFS"])
    assert after["Config"]["Cmd"] == ["/hello"]
    again = subprocess.run(
        [tool("docker"), "save", "kept:v1", "busybox"], env=images.environment, capture_output=True, check=True
    ).stdout
    assert len(again) == len(saved)


def test_an_image_in_use_is_kept(images: Engine) -> None:
    """The response is 409 while a container uses it."""
    images.cli("create", "--name", "user", "busybox")
    refused = images.cli("rmi", "busybox", check=False)
    assert "container" in refused.stderr
    assert images.request("DELETE", f"/images/{images.json('/images/busybox/json')['Id']}")[0] == 409


def test_history_and_prune(images: Engine, tmp_path: Path) -> None:
    archive = tmp_path / "image.tar"
    archive.write_bytes(IMAGE.docker_archive("one:v1"))
    assert "Loaded image: one:v1" in images.out("load", "-i", str(archive))
    assert "layer 1" in images.out("history", "--no-trunc", "one:v1")
    assert "one:v1" in images.out("image", "prune", "-a", "-f") or "busybox" in images.out("images")
    images.load_busybox()
    assert images.out("images", "-q", "one") == ""


def test_a_corrupt_archive_is_refused_and_leaves_nothing(images: Engine, tmp_path: Path) -> None:
    """A corrupt layer, and a file that is not an archive."""
    archive = bytearray(IMAGE.docker_archive("bad:v1"))
    at = archive.index(b"hello\n")
    archive[at : at + 5] = b"HELLO"
    for name, content in (("corrupt.tar", bytes(archive)), ("noise.tar", b"no archive" * 2000)):
        (tmp_path / name).write_bytes(content)
        assert images.cli("load", "-i", str(tmp_path / name), check=False).returncode != 0
    assert images.out("images", "-q", "bad") == ""


@pytest.mark.slow
@pytest.mark.parametrize("has_other", [False, True])
def test_the_index_decides_what_a_digest_runs_whatever_else_is_here(tmp_path: Path, has_other: bool) -> None:
    """Both configurations say that they are for this machine."""
    other, listed = (image_of(busybox_layer(), Cmd=["/bin/echo", name]) for name in ("other", "listed"))
    with running_engine() as engine, standing_in(engine.name), running_registry(tmp_path) as registry:
        if has_other:
            registry.push("other", "1", other)
            engine.cli("pull", f"{registry.address}/other:1")
        digest = registry.push_index("app", "1", {"linux/s390x": other, PLATFORM: listed})
        name = f"{registry.address}/app@{digest}"
        engine.cli("pull", name)
        for arguments in ((name,), (digest,), (f"--platform={PLATFORM}", name), (f"--platform={PLATFORM}", digest)):
            assert engine.out("run", "--rm", "--pull=never", *arguments) == "listed"
        assert engine.out("run", "--rm", "--platform=linux/s390x", name) == "other"

        engine.cli("tag", name, "saved")
        engine.cli("save", "-o", str(tmp_path / "saved.tar"), "saved")
        engine.cli("rmi", "saved", name)
        engine.cli("load", "-i", str(tmp_path / "saved.tar"))
        assert engine.out("run", "--rm", "saved") == "listed"
