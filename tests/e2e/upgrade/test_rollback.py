"""`docker rollback` after an upgrade that was kept."""

import json
import os
import sqlite3
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager

import pytest

from tests.support.engine import Engine
from tests.support.images import busybox_layer, image_of
from tests.support.servers.registry import tool
from tests.support.upgrade.site import MIGRATE, SERVE, Deploy, Site, service, shell, shop

pytestmark = [pytest.mark.root, pytest.mark.slow]


def upgrade_to(site: Site, version: object) -> None:
    site.app["environment"] = [f"VERSION={version}"]
    site.upgrade(0)


def refusal(site: Site, *options: str) -> str:
    """Return why a rollback is refused, after checking that the application is untouched."""
    before = site.inspect()
    done = site.engine.cli("rollback", *options, "shop", check=False)
    assert (done.returncode, site.inspect()["Id"], site.inspect()["State"]["Pid"]) == (
        1,
        before["Id"],
        before["State"]["Pid"],
    )
    return str(done.stderr)


def container_keys(engine: Engine) -> int:
    with closing(sqlite3.connect(f"file:{engine.data_root}/keys.db?mode=ro", uri=True)) as keys:
        return int(keys.execute("SELECT count(*) FROM keys WHERE owner LIKE 'container:%'").fetchone()[0])


@contextmanager
def prompting(site: Site, answer: bytes, exit_code: int) -> Iterator[None]:
    """Run the block while `docker rollback --with-data` asks on a terminal, and then answer."""
    keyboard, terminal = os.openpty()
    command = [tool("docker"), "rollback", "--with-data", "shop"]
    with subprocess.Popen(
        command, env=site.engine.environment, stdin=terminal, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    ) as process:
        try:
            shown = b""
            while b"[y/N]" not in shown and (chunk := process.stdout.read1()):
                shown += chunk
            assert b"/db from the snapshot taken " in shown
            yield
        finally:
            os.write(keyboard, answer)
            print(process.stdout.read().decode())
    os.close(keyboard)
    os.close(terminal)
    assert process.returncode == exit_code


def test_a_project_gets_back_its_pruned_image_its_network_and_its_copied_files(deploy: Deploy) -> None:
    site = deploy({"app": service(), "sidecar": service(network_mode="service:app")})
    site.app |= {"image": "app", "networks": ["private"], "configs": [{"source": "settings", "target": "/settings"}]}
    containers = []
    for version in (1, 2):
        site.engine.request(
            "POST", "/images/load", image_of(busybox_layer(), Env=[f"V={version}"]).docker_archive("app:latest")
        )
        more = {"networks": {"private": {"internal": version == 1}}, "configs": {"settings": {"content": str(version)}}}
        site.compose.write(compose_override_yaml=json.dumps(more))
        site.upgrade(0)
        containers.append(site.inspect())
    site.engine.cli("system", "prune", "-f")
    site.engine.forget()
    assert "replace network shop_private" in site.engine.out("rollback", "shop")
    assert (site.inspect()["Id"], site.inspect()["Image"]) == (containers[0]["Id"], containers[0]["Image"])
    assert site.engine.json("/networks/shop_private")["Internal"]
    assert site.engine.out("exec", "shop-app-1", "cat", "/settings") == "1"
    assert site.inspect("sidecar")["HostConfig"]["NetworkMode"] == f"container:{containers[0]['Id']}"


def test_an_old_version_that_needs_its_data_names_the_command_that_restores_it(deploy: Deploy) -> None:
    services = shop()
    services["app"] |= {"command": shell(f"grep migrated /db/rows && exit 1; {SERVE}"), "restart": "no"}
    services["app"]["volumes"].append("./db:/db:ro")
    site = deploy(services)
    site.app["command"] = shell(f"{MIGRATE}; {SERVE}")
    site.upgrade(0)
    done = site.engine.cli("rollback", "shop", check=False)
    assert done.returncode == 4 and "run `docker rollback --with-data shop`" in done.stdout
    assert site.health() == 503
    site.engine.cli("rollback", "--with-data", "shop")
    site.check_first_version()
    assert site.health() == 200


def test_a_rollback_asks_on_a_terminal_and_does_not_take_back_an_upgrade_that_came_meanwhile(deploy: Deploy) -> None:
    site = deploy(shop())
    upgrade_to(site, 2)
    with prompting(site, b"\n", 1):
        pass
    with prompting(site, b"y\n", 1):
        upgrade_to(site, 3)
    assert "VERSION=3" in site.inspect()["Config"]["Env"]
    with prompting(site, b"y\n", 0):
        pass
    assert "VERSION=2" in site.inspect()["Config"]["Env"]


def test_a_rollback_needs_force_after_a_plain_compose_up(deploy: Deploy) -> None:
    site = deploy(shop())
    upgrade_to(site, 2)
    assert b"`docker rollback shop` takes an upgrade back" in site.engine.request("POST", "/undo/restore")[1]
    site.compose("up", "-d", "--force-recreate")
    assert "--force" in refusal(site)
    site.engine.cli("rollback", "--force", "shop")
    site.check_first_version()


def test_old_secrets_are_encrypted_and_are_erased_with_their_upgrade(deploy: Deploy) -> None:
    site = deploy({"app": service()}, "--upgrades-kept=1")
    engine = site.engine
    for number in range(1, 4):
        upgrade_to(site, f"secret-number-{number}")
    engine.wait_for(lambda: [row["Number"] for row in engine.json("/upgrades/shop")] == [2, 3])
    assert not any(b"secret-number" in file.read_bytes() for file in engine.data_root.glob("*.db*"))
    engine.forget()
    engine.restart()
    engine.wait_for(lambda: container_keys(engine) == 3)
    engine.cli("rollback", "--to=2", "shop")
    assert "VERSION=secret-number-1" in site.inspect()["Config"]["Env"]
    assert engine.out("rollback", "--list", "shop").count("taken back") == 2
    engine.cli("rollback", "--forget", "shop")
    engine.forget()
    engine.wait_for(lambda: container_keys(engine) == 1 and not engine.json("/upgrades"))


def test_a_rollback_changes_nothing_if_the_old_containers_could_not_run(deploy: Deploy) -> None:
    site = deploy({"app": service(ports=["8080:80"], volumes=["./db:/data"])})
    site.app["ports"] = ["8081:80"]
    site.upgrade(0)
    site.engine.cli("run", "-d", "--name=other", "-p8080:80", "--stop-signal=KILL", "busybox", "sleep", "1000")
    assert "8080" in refusal(site)
    site.engine.cli("rm", "-f", "other")
    (site.folder / "db").rename(site.folder / "moved")
    assert "--accept-folders" in refusal(site)
    assert "a start creates it empty" in site.engine.cli("rollback", "--accept-folders", "--dry-run", "shop").stderr


def test_a_container_above_the_folder_is_paused_unless_it_uses_a_file(deploy: Deploy) -> None:
    site = deploy(shop())
    site.app["command"] = shell(f"{MIGRATE}; {SERVE}")
    site.upgrade(0)
    options = ("-d", "--stop-signal=KILL", "-v", f"{site.folder}:/stacks", "busybox", "sh", "-c")
    site.engine.cli("run", "--name=reader", *options, "exec sleep 1000 3< /stacks/db/rows")
    site.engine.cli("run", "--name=writer", *options, "exec sleep 1000 3>> /stacks/db/rows")
    path = "/upgrades/shop/rollback?with-data=1&dry-run=1"
    site.engine.wait_for(lambda: b"writer has /stacks/db/rows" in site.engine.request("POST", path)[1])
    site.engine.cli("rm", "-f", "writer")
    before = site.engine.json("/containers/reader/json")["State"]
    assert "reader is paused during the restore" in site.engine.cli("rollback", "--with-data", "shop").stderr
    site.check_first_version()
    assert site.engine.json("/containers/reader/json")["State"] == before


def test_a_service_of_the_swarm_is_pointed_to_its_own_rollback(deploy: Deploy) -> None:
    engine = deploy({"app": service()}).engine
    engine.add_uplink()
    engine.cli("swarm", "init", "--advertise-addr=192.0.2.2")
    engine.cli("service", "create", "--detach", "--name=web", "--replicas=0", "--no-resolve-image", "busybox")
    engine.cli("service", "update", "--detach", "--env-add=A=1", "web")
    assert "`docker service rollback web`" in engine.cli("rollback", "web", check=False).stderr
    engine.cli("service", "rollback", "--detach", "web")
    assert "A=1" not in engine.out("service", "inspect", "--format={{.Spec.TaskTemplate.ContainerSpec.Env}}", "web")


def test_the_advice_after_a_rollback_can_be_pasted_whatever_the_folder_is_called(deploy: Deploy) -> None:
    site = deploy({"app": service()})
    folder = site.folder / "a b $(id)"
    folder.mkdir()
    (folder / "rows").write_text("order\n")
    site.app["volumes"].append("./a b $$(id):/data")  # Compose reads `$$` as `$`.
    site.write()
    site.compose("up", "-d", "--wait")
    upgrade_to(site, 2)
    (folder / "rows").write_text("later\n")
    output = site.engine.out("rollback", "--with-data", "shop")
    assert (folder / "rows").read_text() == "order\n"
    command = output.rpartition("just before the rollback, run `")[2].partition("`")[0]
    assert f"from='{folder}'@" in command, output
    search_path = f"{os.path.dirname(tool('docker'))}:{os.environ['PATH']}"
    subprocess.run(["sh", "-c", command], env=site.engine.environment | {"PATH": search_path}, check=True)
    assert site.engine.out("run", "--rm", "-v", "copy:/data", "busybox", "cat", "/data/rows") == "later"
