"""`docker upgrade --online` says 0 only if the server runs the release that a job of CI has copied."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.support.clients.buildx import install_buildx
from tests.support.engine import COMMAND_S
from tests.support.plugins.servers import socket_beside
from tests.support.servers.registry import tool
from tests.support.upgrade.shared_host import ALICE, SharedHost, shared_host

pytestmark = [pytest.mark.root, pytest.mark.slow]
GATE_PORT = 4321
DEPLOY = ("upgrade", "--online", "--pull", "missing", "-f", "compose.yaml")


@pytest.fixture
def host(tmp_path: Path) -> Iterator[SharedHost]:
    with shared_host(tmp_path, "--upgrade-observation=1") as host:
        yield host


def start(host: SharedHost, folder: str = "shop", **settings: object) -> None:
    host.write(f"{folder}/compose.yaml", {"services": {"app": host.service(**settings)}})
    host.run(folder, "compose", "up", "-d")


def test_a_folder_whose_files_have_lost_their_name_does_not_deploy_another_project(host: SharedHost) -> None:
    start(host)
    host.write("staging/shop/.env", "COMPOSE_PROJECT_NAME=staging")
    start(host, "staging/shop", environment=["STAGE=staging"])
    host.write("staging/shop/.env", "TAG=2")
    starts = host.starts()
    assert "This folder was deployed as the project staging" in host.run("staging/shop", *DEPLOY, code=1)
    host.run("staging/shop", *DEPLOY, "-p", "staging")
    assert host.starts() == starts


def test_an_override_of_the_server_is_not_dropped(host: SharedHost) -> None:
    host.write("shop/compose.override.yaml", {"services": {"app": {"environment": ["DURABLE=yes"]}}})
    start(host)
    starts = host.starts()
    assert f"Add `-f {host.root}/shop/compose.override.yaml`" in host.run("shop", *DEPLOY, code=1)
    host.run("shop", *DEPLOY, "-f", "compose.override.yaml")
    assert host.starts() == starts


def test_a_project_that_was_started_in_a_folder_of_root_is_deployed_by_another_user(host: SharedHost) -> None:
    start(host, "private/shop")
    (host.root / "private").chmod(0o700)
    host.write("shop/compose.yaml", {"services": {"app": host.service(environment=["RELEASE=2"])}})
    host.run("shop", "upgrade", "--online", uid=ALICE)
    assert "RELEASE=2" in host.inspect("shop")["Config"]["Env"]


def test_a_failed_pull_does_not_build_old_sources_under_the_new_tag(host: SharedHost) -> None:
    host.write("shop/Dockerfile", f"FROM {host.image}")
    start(host, build=".")
    host.write("shop/compose.yaml", {"services": {"app": host.service(image=f"{host.image}:2", build=".")}})
    assert "the pull of app has failed" in host.run("shop", *DEPLOY, code=1)
    host.publish("2", tag="2")
    host.run("shop", *DEPLOY)
    assert host.version("shop") == "2"


def test_a_service_that_is_always_pulled_gets_its_new_image(host: SharedHost) -> None:
    start(host, pull_policy="always")
    host.publish("2")
    host.run("shop", *DEPLOY)
    assert host.version("shop") == "2"


def test_a_run_that_changes_nothing_does_not_hand_the_project_to_the_timer(host: SharedHost) -> None:
    start(host)
    host.run("shop", *DEPLOY)
    host.run("shop", "upgrade")
    host.publish("2")
    assert "its last upgrade used `--online`" in host.night()
    host.run("shop", "upgrade")
    assert "shop is up to date" in host.night()


@pytest.mark.parametrize("address", ["127.0.0.1", "[::ffff:127.0.0.1]"])
def test_a_release_that_listens_only_on_loopback_is_rolled_back(host: SharedHost, address: str) -> None:
    start(host, command="httpd -f -p 80", expose=[80])
    release = host.service(command=f"httpd -f -p {address}:80", expose=[80])
    host.write("shop/compose.yaml", {"services": {"app": release}})
    assert "does not listen" in host.run("shop", *DEPLOY, "--timeout", "3s", code=3)


@pytest.mark.parametrize("command", [DEPLOY, ("upgrade",)], ids=["online", "plain"])
def test_a_mounted_file_or_release_folder_that_the_container_does_not_get_fails_the_job(
    host: SharedHost, command: tuple[str, ...]
) -> None:
    for path in ("app.conf", "next.conf", "releases/1/page", "releases/2/page"):
        host.write(f"shop/{path}", path)
    shop = host.root / "shop"
    (shop / "current").symlink_to("releases/1")
    start(host, volumes=["./app.conf:/app.conf:ro", "./current:/www:ro"])
    (shop / "next.conf").replace(shop / "app.conf")
    (shop / "current").unlink()
    (shop / "current").symlink_to("releases/2")
    output = host.run("shop", *command, code=1)
    assert f"{shop}/app.conf was replaced" in output and f"{shop}/current was replaced" in output
    host.run("", "restart", "shop-app-1")
    host.run("shop", *command)
    assert host.engine.out("exec", "shop-app-1", "cat", "/app.conf", "/www/page") == "next.confreleases/2/page"


def test_a_dry_run_advises_an_online_upgrade(host: SharedHost) -> None:
    start(host, pull_policy="always")
    host.publish("2")
    assert "To do: Run `docker upgrade --online`." in host.run("shop", *DEPLOY, "--dry-run")


def test_a_link_to_the_folder_gets_no_advice_to_start_the_project_a_second_time(host: SharedHost) -> None:
    start(host)
    (host.root / "store").symlink_to("shop")
    command = ("upgrade", "--online", "-f", "store/compose.yaml")
    assert "To do: Repeat the command with `-p shop`." in host.run("", *command, code=1)
    assert "shop is up to date" in host.run("", *command, "-p", "shop")


def test_an_env_file_of_the_server_is_not_dropped(host: SharedHost) -> None:
    host.write("shop/live.env", "KEY=live")
    host.write("shop/compose.yaml", {"services": {"app": host.service(environment=["KEY=${KEY:-test}"])}})
    host.run("shop", "compose", "--env-file", "live.env", "up", "-d")
    assert f"add the options `--env-file {host.root}/shop/live.env`" in host.run("shop", *DEPLOY, code=1)
    assert "shop is up to date" in host.run("shop", *DEPLOY, "--env-file", "live.env")


def test_another_folder_with_the_same_name_takes_a_project_over_only_with_its_name(host: SharedHost) -> None:
    start(host)
    host.write("staging/compose.yaml", {"name": "shop", "services": {"app": host.service(environment=["TEST=1"])}})
    starts = host.starts()
    assert "which still has its files" in host.run("staging", *DEPLOY, code=1) and host.starts() == starts
    assert "shop was updated" in host.run("staging", *DEPLOY, "-p", "shop")


def test_an_image_that_another_project_has_built_meanwhile_is_not_deployed(host: SharedHost) -> None:
    built = host.service(image="site", build=".", pull_policy="build")
    for project in ("shop", "staging"):
        host.write(f"{project}/Dockerfile", f"FROM {host.image}\nENV STAGE={project}")
        start(host, project, **built)
    host.write("shop/slow/Dockerfile", f"FROM {host.image}\nRUN nc 127.0.0.1 {GATE_PORT}")
    slow = host.service(image="slow", build={"context": "slow", "network": "host"}, pull_policy="build")
    host.write("shop/compose.yaml", {"services": {"app": built, "slow": slow}})
    starts = host.starts()
    with socket_beside(host.engine) as gate, ThreadPoolExecutor() as pool:
        gate.bind(("127.0.0.1", GATE_PORT))
        gate.listen()
        gate.settimeout(COMMAND_S)
        job = pool.submit(host.run, "shop", *DEPLOY, code=1)
        with gate.accept()[0]:
            host.run("staging", "compose", "build")
    assert "has moved the tag docker.io/library/site:latest" in job.result() and host.starts() == starts


def test_an_image_that_another_project_tags_right_after_the_build_is_not_deployed(tmp_path: Path) -> None:
    with shared_host(tmp_path, is_current=False) as host:  # The current Compose cannot use Debian's buildx.
        install_buildx(host.engine)
        for project, image in (("shop", "site"), ("staging", "staged")):
            host.write(f"{project}/Dockerfile", f"FROM {host.image}\nENV STAGE={project}")
            start(host, project, image=image, build=".", pull_policy="build")
        plugin = Path(host.engine.environment["DOCKER_CONFIG"], "cli-plugins/docker-compose")
        compose = plugin.rename(tmp_path / "docker-compose")
        retag = f'case "$*" in *" build app") {tool("docker")} tag staged site;; esac'
        plugin.write_text(f'#!/bin/sh\n{compose} "$@" || exit\n{retag}\n')
        plugin.chmod(0o755)
        starts = host.starts()
        assert "has moved the tag docker.io/library/site:latest" in host.run("shop", *DEPLOY, code=1)
        assert host.starts() == starts


def test_an_image_that_another_project_has_built_earlier_is_not_deployed(tmp_path: Path) -> None:
    def stage_of_shop() -> list[str]:
        return [variable for variable in host.inspect("shop")["Config"]["Env"] if variable.startswith("STAGE=")]

    with shared_host(tmp_path, "--upgrade-observation=1", is_current=False) as host:
        install_buildx(host.engine)
        for project in ("shop", "staging"):
            host.write(f"{project}/Dockerfile", f"FROM {host.image}\nENV STAGE={project}")
            host.write(f"{project}/compose.yaml", {"services": {"app": host.service(image="site", build=".")}})
            host.run(project, "compose", "up", "-d", "--build")
        for options in ((), ("--dry-run",), ("--online",)):
            assert "which the project staging has built" in host.run("shop", "upgrade", *options, code=1)
        host.run("staging", "upgrade")

        own_name = {key: value for key, value in host.service(build=".").items() if key != "image"}
        host.write("shop/compose.yaml", {"services": {"app": own_name}})
        host.run("shop", "upgrade", "--build")
        assert stage_of_shop() == ["STAGE=shop"]

        host.write("shop/compose.yaml", {"services": {"app": host.service(image="site")}})
        host.run("shop", "upgrade", "--pull", "missing")
        assert stage_of_shop() == ["STAGE=staging"]


@pytest.mark.parametrize("is_current", [True, False], ids=["current Compose", "Compose of Debian"])
def test_a_new_content_of_a_config_or_a_secret_is_not_called_up_to_date(tmp_path: Path, is_current: bool) -> None:
    def write(price: int, key: str) -> None:
        sources = {"configs": {"prices": {"content": f"$${price} grüß\n"}}, "secrets": {"key": {"environment": "KEY"}}}
        app = host.service(configs=["prices"], secrets=["key"])
        host.write("shop/compose.yaml", {"services": {"app": app}, **sources})
        host.write("shop/.env", f"KEY='pa$$word {key}'")

    with shared_host(tmp_path, is_current=is_current) as host:
        write(1, "old")
        host.run("shop", "compose", "up", "-d")
        assert "shop is up to date" in host.run("shop", *DEPLOY)
        for price, key, path in ((2, "old", "/prices"), (2, "new", "/run/secrets/key")):
            write(price, key)
            output = host.run("", "upgrade", "--online", "-f", "shop/compose.yaml", code=1)
            assert f"the new content of {path}" in output
            host.run("shop", *output.partition("Run `docker ")[2].partition("`")[0].split())
            assert "shop is up to date" in host.run("shop", *DEPLOY)
        assert host.engine.out("exec", "shop-app-1", "cat", "/prices", "/run/secrets/key") == "$2 grüß\npa$$word new"
        host.engine.cli("exec", "shop-app-1", "sed", "-i", "s/2/3/", "/prices")
        assert "shop is up to date" in host.run("shop", *DEPLOY)


def test_a_replaced_secret_in_a_system_path_is_not_called_up_to_date(host: SharedHost) -> None:
    with TemporaryDirectory(dir="/etc/ssl") as folder:
        secret, certificates = Path(folder, "key"), Path(folder, "authorities")

        def replace_file(path: Path, content: str) -> None:
            path.unlink(missing_ok=True)
            path.write_text(content)

        replace_file(secret, "old")
        replace_file(certificates, "old")
        app = host.service(secrets=["key"], volumes=[f"{certificates}:{certificates}:ro"])
        host.write("shop/compose.yaml", {"services": {"app": app}, "secrets": {"key": {"file": str(secret)}}})
        host.run("shop", "compose", "up", "-d")
        replace_file(certificates, "new")
        assert "shop is up to date" in host.run("shop", *DEPLOY)
        replace_file(secret, "new")
        assert "run `docker restart shop-app-1`" in host.run("shop", *DEPLOY, code=1)
        host.engine.cli("restart", "shop-app-1")
        assert "shop is up to date" in host.run("shop", *DEPLOY)
        assert host.engine.out("exec", "shop-app-1", "cat", "/run/secrets/key") == "new"


def test_a_file_that_the_servers_env_names_is_not_dropped_after_a_careless_up(host: SharedHost) -> None:
    host.write("shop/compose.yaml", {"services": {"app": host.service(), "queue": host.service()}})
    host.write("shop/live.yaml", {"services": {"queue": {"environment": ["DURABLE=yes"]}}})
    host.write("shop/.env", "COMPOSE_FILE=compose.yaml:live.yaml")
    host.run("shop", "compose", "up", "-d")
    host.run("shop", "compose", "-f", "compose.yaml", "up", "-d", "--force-recreate", "app")
    assert f"Add `-f {host.root}/shop/live.yaml`" in host.run("shop", *DEPLOY, code=1)


def test_a_repeated_job_deploys_no_part_of_a_release_that_has_failed(host: SharedHost) -> None:
    host.write("shop/compose.yaml", {"services": {"app": host.service(), "web": host.service(restart="no")}})
    host.run("shop", "compose", "up", "-d")
    services = {"app": host.service(environment=["RELEASE=2"]), "web": host.service(restart="no", command="false")}
    host.write("shop/compose.yaml", {"services": services})
    host.run("shop", *DEPLOY, code=3)
    starts = host.starts()
    assert "Not updated either: app" in host.run("shop", *DEPLOY, code=1) and host.starts() == starts
