"""A container cannot redirect a bind mount to another folder of the host with a symbolic link."""

import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from engine.drivers.linux import libc
from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.engine import Engine

pytestmark = pytest.mark.root


@pytest.fixture
def host(tmp_path: Path) -> Path:
    for name in ("data/media", "private"):
        (tmp_path / name).mkdir(parents=True)
        (tmp_path / name / "file").write_text(name)
    return tmp_path


def run(engine: Engine, name: str, *binds: str) -> None:
    options = (f"--volume={bind}" for bind in binds)
    engine.cli("run", "--detach", "--stop-signal=KILL", f"--name={name}", *options, "busybox", "sleep", "1000")


def read(engine: Engine, name: str, path: str) -> str:
    return str(engine.cli("exec", name, "cat", path).stdout)


@pytest.mark.core
def test_a_restart_refuses_a_link_that_a_container_has_made(engine: Engine, host: Path) -> None:
    binds = (f"{host}/data:/data", f"{host}/data/media:/media")
    run(engine, "web", *binds)
    engine.cli("exec", "web", "sh", "-c", f"mv /data/media /data/m2; ln -s {host}/private /data/media")
    error = f"{host}/data/media is now a link to {host}/private"
    for command in (("restart", "web"), ("start", "web"), ("cp", "web:/media/file", "-")):
        assert error in engine.cli(*command, check=False).stderr

    engine.cli("rm", "web")
    install_cli_plugins(engine)
    engine.cli("undo")
    assert error in engine.cli("start", "web", check=False).stderr

    engine.cli("rm", "web")
    run(engine, "web", *binds)
    engine.cli("restart", "web")
    assert read(engine, "web", "/media/file") == "private"


def test_the_owner_can_move_a_bound_folder_and_leave_a_link(engine: Engine, host: Path) -> None:
    run(engine, "web", f"{host}/data:/data")
    engine.cli("stop", "web")
    (host / "data").symlink_to((host / "data").rename(host / "larger-disk"))
    engine.cli("start", "web")
    assert read(engine, "web", "/data/media/file") == "data/media"


def test_another_container_cannot_redirect_a_bind_or_have_a_folder_created(engine: Engine, host: Path) -> None:
    run(engine, "web", f"{host}/data/media/cache:/cache:ro")
    run(engine, "files", f"{host}/data:/data")
    engine.cli("exec", "files", "sh", "-c", "mv /data/media /data/m2; ln -s ../private /data/media")
    assert "container files could have made it" in engine.cli("restart", "web", check=False).stderr
    assert not (host / "private/cache").exists()

    (host / "data/media").unlink()
    (host / "data/m2").rename(host / "data/media")
    engine.cli("start", "web")


def test_links_of_the_user_work(engine: Engine, host: Path) -> None:
    (host / "data/old").symlink_to(host / "private")
    (host / "current").symlink_to("data/media")
    run(engine, "web", f"{host}/data:/data", f"{host}/data/old:/old", f"{host}/current:/current:ro")
    (host / "current").unlink()
    (host / "current").symlink_to("private")
    engine.cli("restart", "web")
    assert read(engine, "web", "/old/file") == read(engine, "web", "/current/file") == "private"


def test_a_certificate_that_certbot_renews_is_mounted(engine: Engine, host: Path) -> None:
    def renew(number: int) -> None:
        script = f"""cd /etc/letsencrypt; mkdir -p live/shop archive/shop; echo {number} > archive/shop/cert{number}.pem
        ln -sf ../../archive/shop/cert{number}.pem live/shop/cert.pem"""
        engine.cli("exec", "certbot", "sh", "-ec", script)

    run(engine, "certbot", f"{host}/letsencrypt:/etc/letsencrypt")
    renew(1)
    (host / "data/tls").symlink_to(host / "letsencrypt/live/shop")
    direct, linked = f"{host}/letsencrypt/live/shop/cert.pem:/direct:ro", f"{host}/data/tls/cert.pem:/linked:ro"
    run(engine, "web", f"{host}/data:/data", direct, linked)
    renew(2)
    engine.cli("restart", "web")
    assert read(engine, "web", "/direct") == read(engine, "web", "/linked") == "2\n"


@pytest.mark.slow
@pytest.mark.native_runtime("mounts that follow no link")
def test_a_link_that_appears_after_the_check_is_not_followed(engine: Engine, host: Path) -> None:
    binds = (f"--volume={host}/data:/data", f"--volume={host}/data/media:/media")
    engine.cli("run", "--name=web", "--network=none", *binds, "busybox", "touch", "/media/written")
    (host / "data/link").symlink_to(host / "private")
    done = threading.Event()

    def swap() -> None:
        while not done.is_set():
            libc.exchange(f"{host}/data/media", f"{host}/data/link")

    with ThreadPoolExecutor(1) as pool:
        swapping = pool.submit(swap)
        try:
            for _ in range(30):
                engine.cli("start", "--attach", "web", check=False)
        finally:
            done.set()
        swapping.result()
    assert not (host / "private/written").exists()
