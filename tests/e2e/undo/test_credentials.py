"""An undo and a rollback pull from a private registry with the user's credentials."""

import base64
import json
from pathlib import Path

import pytest

from engine.cli.plugins.credentials import HUB, registry_headers
from tests.e2e.undo.conftest import ANY_DISK, undo_flag
from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.engine import running_engine
from tests.support.images import busybox_layer, image_of, layer_of
from tests.support.network.neighbour_host import standing_in
from tests.support.servers.registry import running_registry
from tests.support.upgrade import one_service

PASSWORD = "correct-horse-battery"


def write_helper(folder: Path, name: str, script: str) -> None:
    (folder / f"docker-credential-{name}").write_text(f"#!/bin/sh\n{script}\n")
    (folder / f"docker-credential-{name}").chmod(0o755)


@pytest.mark.root
def test_an_image_comes_back_from_a_private_registry(tmp_path: Path) -> None:
    """And the password is stored nowhere."""
    flag = undo_flag(tmp_path, {**ANY_DISK, "min-free-for-images": "100%"})
    with (
        running_engine(flag) as engine,
        standing_in(engine.name),
        running_registry(tmp_path / "registry", users={"carol": PASSWORD}) as registry,
    ):
        install_cli_plugins(engine)
        engine.load_busybox()
        registry.push("app", "1", image_of(busybox_layer(), layer_of({"a": b"a"})))
        name = f"{registry.address}/app:1"
        login = ("login", "-u", "carol", "--password-stdin", registry.address)
        engine.cli(*login, data=PASSWORD)
        one_service.up(engine, "web", "--network=none", "--stop-timeout=0", name, "sleep", "1000")
        for _ in range(2):  # The image from before the last upgrade would be kept.
            one_service.upgrade(engine, "web", "--network=none", "--stop-timeout=0", "busybox", "sleep", "1000")
        engine.cli("rmi", name)
        engine.cli("logout", registry.address)
        error = engine.cli("undo", name, check=False).stderr
        assert "its pull failed" in error
        assert "run `docker undo NAME`" in error
        engine.cli(*login, data=PASSWORD)
        engine.cli("undo", name)
        engine.cli("rmi", name)
        assert engine.post("/upgrades/web/rollback?dry-run=1&to=1")["Registries"] == [registry.address]
        engine.cli("rollback", "--to=1", "web")
        assert engine.out("exec", "web", "cat", "/a") == "a"
        stored = b"".join(file.read_bytes() for file in (engine.log, *engine.data_root.glob("*.db*")))
        assert PASSWORD.encode() not in stored and base64.b64encode(f"carol:{PASSWORD}".encode()) not in stored


@pytest.mark.slow
def test_only_the_needed_credentials_are_sent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    write_helper(tmp_path, "store", """printf '{"Username": "carol", "Secret": "for %s"}' "$(cat)" """)
    write_helper(tmp_path, "token", """echo '{"Username": "<token>", "Secret": "refresh"}'""")
    write_helper(tmp_path, "empty", "echo credentials not found in native keychain; exit 1")
    write_helper(tmp_path, "locked", "echo the keychain is locked; exit 1")
    helpers = {"token.example": "token", "empty.example": "empty", "locked.example": "locked", "file.example": ""}
    auths = {"https://file.example/v1/": {"auth": "file"}, "other.example": {"auth": "other"}}
    (tmp_path / "config.json").write_text(json.dumps({"credsStore": "store", "credHelpers": helpers, "auths": auths}))
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    monkeypatch.setenv("DOCKER_AUTH_CONFIG", json.dumps({"auths": {"ci.example": {"auth": "ci"}}}))
    headers = registry_headers(["docker.io", "ci.example", *helpers], ["-c", "remote", f"--config={tmp_path}"])
    assert json.loads(base64.urlsafe_b64decode(headers["X-Registry-Config"])) == {
        "docker.io": {"username": "carol", "password": f"for {HUB}"},
        "ci.example": {"auth": "ci"},
        "token.example": {"identitytoken": "refresh"},
        "file.example": {"auth": "file"},
    }
    (warning,) = capsys.readouterr().err.splitlines()
    assert warning.endswith("locked.example: docker-credential-locked: the keychain is locked")
