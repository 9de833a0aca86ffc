"""The daemon's options for registries, with the CLI: mirrors of Docker Hub, and registries without a trusted
certificate."""

import json
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.certificates import Authority
from tests.support.commands.registries import IMAGE, registry_beside, remove_all
from tests.support.engine import Engine, running_engine
from tests.support.images import image_of, layer_of

pytestmark = pytest.mark.root
ADDRESS = "10.98.7.6"
"""Not a loopback address, because there insecure connections are allowed."""
OTHER = image_of(layer_of({"other": b"other\n"}), Cmd=["/other"])


@pytest.fixture(scope="module")
def file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    file = tmp_path_factory.mktemp("config") / "daemon.json"
    file.write_text("{}")
    return file


@pytest.fixture(scope="module")
def module_engine(file: Path) -> Iterator[Engine]:
    with running_engine("--config-file", str(file)) as engine:
        engine.in_namespace("ip", "address", "add", f"{ADDRESS}/32", "dev", "lo")
        yield engine


@pytest.fixture
def images(engine: Engine, file: Path) -> Iterator[Engine]:
    yield engine
    remove_all(engine)
    configure(engine, file)


def configure(engine: Engine, file: Path, *, mirrors: tuple[str, ...] = (), insecure: tuple[str, ...] = ()) -> None:
    """Write daemon.json, and wait until it is applied."""
    assert engine.process is not None
    file.write_text(json.dumps({"registry-mirrors": mirrors, "insecure-registries": insecure}))
    os.kill(engine.process.pid, signal.SIGHUP)

    def listed() -> list[str]:
        registry_config = engine.json("/info")["RegistryConfig"]
        named = [name for name, entry in registry_config["IndexConfigs"].items() if not entry["Secure"]]
        return [*(registry_config["Mirrors"] or ()), *named, *(registry_config["InsecureRegistryCIDRs"] or ())]

    expected = {*mirrors, *insecure}
    engine.wait_for(lambda: expected == set(listed()) - {"127.0.0.0/8", "::1/128"})


@pytest.mark.slow
def test_docker_hub_is_read_from_its_mirrors_and_no_other_registry_is(
    images: Engine, file: Path, tmp_path: Path
) -> None:
    """From the first mirror that has it, with the requested name; a push does not use mirrors."""
    with (
        registry_beside(images, tmp_path / "empty") as empty,
        registry_beside(images, tmp_path / "full") as full,
        registry_beside(images, tmp_path / "own") as private,
    ):
        manifest_digest = full.push("library/app", "latest", IMAGE)
        full.push("mine", "v1", IMAGE)
        private.push("mine", "v2", OTHER)
        assert images.cli("pull", "app", check=False).returncode
        configure(images, file, mirrors=(f"http://{empty.address}/", f"http://{full.address}/"))
        output = images.out("pull", "app")
        assert f"Digest: {manifest_digest}" in output
        assert "Status: Downloaded newer image for app:latest" in output
        assert (
            images.out("inspect", "-f", "{{.RepoTags}} {{.RepoDigests}}", "app")
            == f"[app:latest] [app@{manifest_digest}]"
        )
        assert "not found" in images.cli("pull", f"{private.address}/mine:v1", check=False).stderr
        images.cli("pull", "-q", f"{private.address}/mine:v2")
        images.cli("tag", f"{private.address}/mine:v2", "library/pushed:v1")
        assert images.cli("push", "library/pushed:v1", check=False).returncode
        for mirror in (empty, full):
            assert mirror.request("GET", "/v2/library/pushed/tags/list").status == 404


@pytest.mark.slow
@pytest.mark.parametrize("named", ["its address", "its network"])
@pytest.mark.parametrize("tls", [False, True], ids=["in the clear", "with a certificate of nobody"])
def test_configured_insecure_registries_work_without_a_trusted_certificate(
    images: Engine, file: Path, tmp_path: Path, named: str, tls: bool
) -> None:
    """Pull and push work without a certificate, or with an untrusted one."""
    options: dict[str, object] = {}
    if tls:
        crt, key = Authority(tmp_path / "unknown").issue("server", ADDRESS)
        options["tls"] = {"certificate": str(crt), "key": str(key)}
    with registry_beside(images, tmp_path, host=ADDRESS, **options) as registry:
        name = f"{registry.address}/box:v1"
        (tmp_path / "root.tar").write_bytes(layer_of({"hello": b"hello\n"}))
        images.cli("import", str(tmp_path / "root.tar"), name)
        refused = images.cli("push", name, check=False).stderr
        assert ("unknown authority" if tls else "server gave HTTP response to HTTPS client") in refused
        configure(images, file, insecure=(registry.address if named == "its address" else "10.98.0.0/16",))
        images.cli("push", "-q", name)
        remove_all(images)
        assert f"Status: Downloaded newer image for {name}" in images.out("pull", name)


def test_registries_are_reached_by_a_proxy(tmp_path: Path) -> None:
    """The configured proxy has priority over the environment's; its user and password are never shown. The
    registry replaces the proxy, because it accepts requests for absolute URLs."""
    file = tmp_path / "daemon.json"
    file.write_text("{}")
    with running_engine("--config-file", str(file)) as engine, registry_beside(engine, tmp_path) as registry:
        manifest_digest = registry.push("app", "v1", IMAGE)
        proxies = {"http-proxy": f"http://me:secret@{registry.address}", "no-proxy": "10.0.0.0/8"}
        file.write_text(json.dumps({"proxies": proxies, "insecure-registries": ["registry.invalid:5000"]}))
        engine.restart()
        assert f"Digest: {manifest_digest}" in engine.out("pull", "registry.invalid:5000/app:v1")
        info = engine.json("/info")
        assert info["HttpProxy"] == f"http://xxxxx:xxxxx@{registry.address}"
        assert (info["HttpsProxy"], info["NoProxy"]) == ("", "10.0.0.0/8")
