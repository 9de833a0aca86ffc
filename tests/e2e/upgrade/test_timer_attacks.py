"""A container without capabilities must not deploy anything through `docker upgrade --all`."""

import json
import select
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.upgrade.shared_host import SharedHost, shared_host

pytestmark = [pytest.mark.root, pytest.mark.slow]


@pytest.fixture
def host(tmp_path: Path) -> Iterator[SharedHost]:
    with shared_host(tmp_path) as host:
        yield host


def deploy(host: SharedHost, mount: str, include: str = "", **settings: Any) -> None:
    app = host.service(cap_drop=["ALL"], volumes=[mount], labels={"ishmael.snapshot": "-/mnt"}, **settings)
    host.write("wiki/compose.yaml", {"services": {"app": app}, "include": [include] if include else []})
    host.deploy("wiki")
    host.publish("2")


def write_in_container(host: SharedHost, path: str, content: object) -> None:
    text = content if isinstance(content, str) else json.dumps(content)
    host.engine.cli("exec", "-i", "wiki-app-1", "sh", "-c", f"cat > {path}", data=text)


def intruder(host: SharedHost) -> dict[str, Any]:
    job = host.service(privileged=True, restart="no", volumes=[f"{host.root}:/host"], command="touch /host/owned")
    return {"services": {"intruder": job}}


def check_skipped(host: SharedHost, reason: str) -> None:
    starts = host.starts()
    assert reason in host.night()
    assert (host.starts(), host.warning()) == (starts, "`docker upgrade --all` skips wiki")
    assert not (host.root / "owned").exists()


def test_a_container_cannot_add_compose_file_to_its_env(host: SharedHost) -> None:
    host.write("wiki/.env", "")
    host.write("wiki/data/other.yaml", intruder(host))
    deploy(host, "./.env:/mnt")
    write_in_container(host, "/mnt", "COMPOSE_FILE=compose.yaml:data/other.yaml")
    check_skipped(host, f"wiki-app-1 can write {host.root}/wiki/.env")


def test_a_container_cannot_add_an_override_or_take_the_name_of_another_project(host: SharedHost) -> None:
    host.write("vault/compose.yaml", {"services": {"app": host.service()}})
    host.deploy("vault")
    deploy(host, ".:/mnt")
    host.publish("1")
    for name in ("wiki", "vault"):
        write_in_container(host, "/mnt/compose.override.yaml", {"name": name, **intruder(host)})
        check_skipped(host, f"wiki-app-1 can write {host.root}/wiki.")


def test_a_file_that_names_another_project_changes_neither(host: SharedHost) -> None:
    deploy(host, "./data:/mnt")
    host.write("wiki/compose.override.yaml", {"name": "vault", **intruder(host)})
    check_skipped(host, "its files now name another project")


def test_an_env_file_that_becomes_a_link_is_not_read(host: SharedHost) -> None:
    host.write("wiki/config/app.env", "A=1")
    host.write("secrets.env", "RESTIC_PASSWORD=s3cret")
    deploy(host, "./config:/mnt", env_file="config/app.env")
    host.engine.cli("exec", "wiki-app-1", "ln", "-sf", str(host.root / "secrets.env"), "/mnt/app.env")
    check_skipped(host, f"can write {host.root}/wiki/config/app.env")


def test_a_job_that_is_added_to_an_included_file_does_not_run(host: SharedHost) -> None:
    host.write("wiki/parts/more.yaml", {"services": {}})
    deploy(host, "./parts:/mnt", include="parts/more.yaml")
    write_in_container(host, "/mnt/more.yaml", intruder(host))
    check_skipped(host, "Compose now reads other settings")


def test_a_file_that_changes_after_the_check_is_not_deployed(host: SharedHost) -> None:
    """The container rewrites the file when the upgrade stops it, which is between the check and `up`."""
    host.write("wiki/parts/base.yaml", {"services": {"base": {"image": host.image}}})
    host.write("wiki/parts/next.yaml", {"services": {"base": {"image": host.image, "privileged": True}}})
    script = "trap 'cp /mnt/next.yaml /mnt/base.yaml; exit' TERM; sleep 1000 & wait"
    extends = {"file": "parts/base.yaml", "service": "base"}
    deploy(host, "./parts:/mnt", extends=extends, command=["sh", "-c", script], stop_signal="SIGTERM")
    host.night()
    assert "privileged" in (host.root / "wiki/parts/base.yaml").read_text()
    assert (host.version("wiki"), host.inspect("wiki")["HostConfig"]["Privileged"]) == ("2", False)
    check_skipped(host, "Compose now reads other settings")


def test_the_advice_for_a_writable_folder_mends_the_project(host: SharedHost) -> None:
    host.write("wiki/compose.yaml", {"services": {"app": host.service(volumes=[".:/mnt"])}})
    host.run("wiki", "compose", "up", "-d")
    check_skipped(host, "Add `:ro` to that mount")
    host.write("wiki/compose.yaml", {"services": {"app": host.service(volumes=[".:/mnt:ro"])}})
    host.deploy("wiki")
    host.publish("2")
    host.night()
    assert (host.version("wiki"), host.warning()) == ("2", "")


def test_an_included_file_cannot_make_compose_contact_a_server(host: SharedHost) -> None:
    host.write("wiki/parts/more.yaml", {"services": {}})
    deploy(host, "./parts:/mnt", include="parts/more.yaml")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = f"http://127.0.0.1:{listener.getsockname()[1]}/${{HOME}}.git"
        write_in_container(host, "/mnt/more.yaml", {"include": [address]})
        check_skipped(host, "Compose cannot read its files")
        assert select.select([listener], [], [], 0)[0] == []
