"""The pages for users work as they are written. Swarms, queries and rootless engines are tested elsewhere."""

import contextlib
import os
import subprocess
import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.clients.buildx import install_buildx
from tests.support.clients.cli_plugins import install_cli_plugins
from tests.support.clients.compose import install_plugin
from tests.support.clients.in_container import docker_cli_image
from tests.support.engine import Engine, running_engine
from tests.support.guides import Guide, config_flag
from tests.support.images import write_docker_archive
from tests.support.network.neighbour_host import standing_in
from tests.support.servers.dockerd import running_dockerd
from tests.support.servers.registry import TOOLS, running_registry, tool

pytestmark = [pytest.mark.root, pytest.mark.slow]


@pytest.fixture
def own_engine(tmp_path: Path) -> Iterator[Engine]:
    """An engine for a page that changes the configuration."""
    with running_engine(config_flag(tmp_path / "etc"), "-H", "tcp://127.0.0.1:2376") as engine:
        yield engine


def test_first_steps(tmp_path: Path) -> None:
    (tmp_path / "compose.override.yaml").write_text("services: {web: {pull_policy: never}}")  # There is no registry.
    with running_engine(config_flag(tmp_path / "etc"), "--upgrade-observation=2") as engine:
        install_plugin(engine)
        with Guide("getting-started/first-steps.md", tmp_path) as guide:
            guide.run(engine)


def test_networking(own_engine: Engine, tmp_path: Path) -> None:
    install_cli_plugins(own_engine)
    with Guide("guides/networking.md", tmp_path) as guide:
        guide.run(own_engine)


def test_install_and_other_pages_about_the_configuration(own_engine: Engine, tmp_path: Path) -> None:
    for guide in (
        Guide("getting-started/install.md", tmp_path),
        Guide("guides/registries.md", tmp_path),
        Guide("guides/troubleshoot.md", tmp_path, {"/run/docker.sock": own_engine.socket}),
        Guide("guides/upgrade-the-engine.md", tmp_path),
        Guide("guides/logs.md", tmp_path),
    ):
        with guide:
            guide.run(own_engine)


def test_a_compose_project_moves_from_docker(tmp_path: Path) -> None:
    with contextlib.closing(Engine("--bip=10.99.0.1/24")) as engine:  # This Docker has no default bridge.
        install_plugin(engine)
        home, namespace = engine.root / "d", f"{engine.name}-d"
        flags = (
            "--storage-driver=overlay2",
            f"--userland-proxy-path={TOOLS.parent}/sbin/docker-proxy",
            f"--init-path={tool('tini-static')}",
        )
        with Guide("getting-started/move-from-docker.md", tmp_path, {"/var/lib/docker": home / "data"}) as guide:
            subprocess.run(["ip", "netns", "add", namespace], check=True)
            try:
                with running_dockerd(namespace, home, *flags) as docker:
                    docker.out("load", "-i", write_docker_archive(str(tmp_path / "busybox.tar"), "busybox:latest"))
                    guide.run(engine, "The example", DOCKER_HOST=f"unix://{home}/docker.sock")
                    docker.cli("stop", "shop-web-1")
            finally:
                subprocess.run(["ip", "netns", "delete", namespace], check=True)
            engine.start()
            assert "Recreate" not in guide.run(engine), "a new container would lack the imported files and logs"


def test_investigate(own_engine: Engine, tmp_path: Path) -> None:
    with Guide("guides/investigate.md", tmp_path) as guide:
        guide.run(own_engine)


def test_resource_usage(engine: Engine, tmp_path: Path) -> None:
    with Guide("guides/resource-usage.md", tmp_path) as guide:
        guide.run(engine)


def test_auditing(own_engine: Engine, tmp_path: Path) -> None:
    with Guide("guides/auditing.md", tmp_path) as guide:
        guide.run(own_engine)


def test_building(engine: Engine, tmp_path: Path) -> None:
    install_buildx(engine)
    with Guide("guides/building.md", tmp_path) as guide:
        guide.run(engine)


def test_building_in_ci(engine: Engine, tmp_path: Path) -> None:
    install_buildx(engine)
    (project := tmp_path / "project").mkdir()
    with (
        standing_in(engine.name),
        running_registry(tmp_path / "registry") as registry,
        Guide("guides/ci.md", project, {"registry.example.com": registry.address}) as guide,
    ):
        guide.run(engine)


def test_a_backup_is_restored_on_another_host(tmp_path: Path) -> None:
    with Guide("guides/backup.md", tmp_path) as guide:
        with running_engine() as lost:
            for name in ("removed", "restored"):
                files = (f"/in-{name}", f"/data/of-{name}")
                lost.cli("run", "--name", name, "-v", f"{name}:/data", "busybox", "touch", *files)
                lost.cli("rm", name)
                lost.cli("volume", "rm", name)
            lost.post("/undo/restore?name=restored&type=container")
            guide.run(lost, "Back up the whole host")
            with tarfile.open(tmp_path / "ishmael.tar") as archive:
                names = {os.path.basename(name) for name in archive.getnames()}
            assert names & {"in-removed", "of-removed", "in-restored", "of-restored"} == {"in-restored", "of-restored"}
            lost.wait_for(lambda: lost.out("ps", "--format", "{{.Names}}") == "shop")
        with contextlib.closing(Engine()) as new:
            new.start()
            guide.run(new, "Restore the whole host")
            guide.run(new, "Back up one volume")
            guide.run(new)


def test_access(own_engine: Engine, tmp_path: Path) -> None:
    with Guide("guides/access.md", tmp_path) as guide:
        guide.run(own_engine, HOST="localhost")


def test_sockets(own_engine: Engine, tmp_path: Path) -> None:
    """`docker why` names the container that stopped another."""
    install_cli_plugins(own_engine)
    install_plugin(own_engine)
    replace = {"-v /var/run/docker.sock:": f"-v {own_engine.socket}:", "docker:cli": docker_cli_image()}
    replace |= {"/run/docker-": f"{own_engine.root}/docker-"}
    # tests/programs has the real Traefik.
    replace |= {"image: traefik": "image: busybox\n    init: true", "[--providers.docker]": '[sleep, "1000"]'}
    with Guide("guides/sockets.md", tmp_path, replace) as guide:
        guide.run(own_engine)


def test_monitor(own_engine: Engine, tmp_path: Path) -> None:
    paths = {"/run/docker.sock": own_engine.socket, "/var/log/ishmael-events.jsonl": tmp_path / "events.jsonl"}
    with Guide("guides/monitor.md", tmp_path, paths) as guide:
        guide.run(own_engine)
