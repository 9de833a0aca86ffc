"""`docker upgrade` with Compose: what it updates, when it rolls back, and what it refuses."""

import os
import shutil
import signal
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from engine.lib.clock import SECOND_NS
from tests.support.engine import COMMAND_S, UnixConnection
from tests.support.images import busybox_layer, image_of, layer_of
from tests.support.upgrade.site import (
    DATABASE,
    GATE,
    MIGRATE,
    SERVE,
    SHORT_S,
    Deploy,
    Site,
    database,
    service,
    shell,
    shop,
)

pytestmark = [pytest.mark.root, pytest.mark.slow]
both_versions_of_compose = pytest.mark.parametrize("is_current", [True, False], ids=["current", "debian"])
LIKE_MACOS = """\
import errno, os
for name in dir(os):
    if name in ("O_PATH", "O_TMPFILE", "O_NOATIME", "memfd_create", "pidfd_open", "pipe2") or name.endswith("xattr"):
        delattr(os, name)
def unlink(path, *, dir_fd=None, real=os.unlink):
    try:
        real(path, dir_fd=dir_fd)
    except IsADirectoryError:
        raise PermissionError(errno.EPERM, "Operation not permitted") from None
os.unlink = unlink
"""


def started_at(site: Site, name: str) -> str:
    return str(site.inspect(name)["State"]["StartedAt"])


@both_versions_of_compose
def test_a_good_version_is_kept_and_a_bad_one_goes_back_with_its_data(deploy: Deploy, is_current: bool) -> None:
    site = deploy(shop() | {"files": service(volumes=["media:/data"]), "dns": service()}, is_current=is_current)
    starts = {name: started_at(site, name) for name in site.services}
    assert "shop is up to date." in site.upgrade(0)
    assert {name: started_at(site, name) for name in site.services} == starts

    site.app |= {"command": shell(f"{MIGRATE}; exit 1"), "restart": "no"}
    report = site.upgrade(3)
    assert f"The snapshot covers: {site.folder}/db, shop_media." in report
    assert "the old version works again.\napp has exited with code 1.\nThe data was rolled back too." in report
    site.check_first_version()
    assert "app has exited with code 1" in site.condition("upgrade") and site.health() == 200
    (saved,) = (
        row for row in site.engine.json("/snapshots") if row["Volume"].endswith("/db") and "rollback" in row["Name"]
    )
    assert "migrated" in site.engine.out("snapshot", "export", f"{saved['Volume']}@{saved['Name']}")
    assert "was rolled back before" in site.upgrade(1)

    site.app["command"] = shell(f"{MIGRATE}; {SERVE}")
    starts = {name: started_at(site, name) for name in site.services}
    assert "shop was updated: app (new settings).\nTo do: nothing." in site.upgrade(0)
    assert [name for name in starts if started_at(site, name) == starts[name]] == ["dns"]
    assert (site.rows, site.condition("upgrade")) == ({"order", "migrated"}, "")


@both_versions_of_compose
def test_an_online_upgrade_restarts_only_what_changes_and_leaves_the_data(deploy: Deploy, is_current: bool) -> None:
    follower = service(depends_on={"app": {"condition": "service_started", "restart": True}})
    site = deploy(shop() | {"proxy": service(depends_on=["app"]), "follower": follower}, is_current=is_current)
    starts = {name: started_at(site, name) for name in site.services}
    site.app["environment"] = ["VERSION=2"]
    site.upgrade(0, "--online")
    assert [name for name in starts if started_at(site, name) == starts[name]] == ["db", "proxy"]
    assert "db:service_healthy" in site.inspect()["Config"]["Labels"]["com.docker.compose.depends_on"]

    site.app |= {"command": shell(f"{MIGRATE}; exit 1"), "restart": "no"}
    assert "`docker rollback --with-data --to 2 shop`" in site.upgrade(3, "--online")
    assert "`docker upgrade --online --retry`" in site.engine.out("why", "shop")
    assert (site.rows, started_at(site, "db")) == ({"order", "migrated"}, starts["db"])
    command = site.engine.out("rollback", "--with-data", "shop").rpartition("just before the rollback, run `docker ")[2]
    assert site.rows == {"order"} and "VERSION=2" in site.inspect()["Config"]["Env"]
    site.engine.cli(*command.partition("`")[0].split())
    assert "migrated" in site.engine.out("run", "--rm", "-v", "copy:/data", "busybox", "cat", "/data/rows")


def test_a_service_that_stays_up_without_its_port_is_rolled_back(deploy: Deploy) -> None:
    app = service("httpd -p 80; exec sleep 1000", healthcheck={"disable": True}, ports=["80"], depends_on=["db"])
    site = deploy({"app": app, "db": database()}, timeout_s=SHORT_S)
    site.app["command"] = shell(f"{MIGRATE}; httpd -p 81; exec sleep 1000")
    report = site.upgrade(3, "--timeout=2s")
    assert "app runs, but does not listen on port 80" in report and "--retry --timeout" in report
    site.check_first_version()


def test_an_upgrade_goes_on_when_a_database_on_which_compose_gave_up_becomes_healthy(deploy: Deploy) -> None:
    site = deploy(shop())
    site.services["db"]["command"] = shell(f"{GATE}; {DATABASE}")
    site.services["db"]["healthcheck"]["retries"] = 1
    with site.upgrading(0):
        site.engine.wait_for(lambda: "dependency failed" in site.output and "Waiting: db is unhealthy" in site.output)
        site.open_gate()
    assert "shop was updated: db" in site.output and site.inspect()["State"]["Running"]


def test_a_migration_in_a_hook_is_rolled_back_whether_it_succeeds_or_fails(deploy: Deploy) -> None:
    site = deploy(shop())
    site.app["pre_start"] = [{"command": shell(MIGRATE)}]
    site.upgrade(0)
    assert "migrated" in site.rows
    site.engine.cli("rollback", "--with-data", "shop")
    site.check_first_version()

    site.app["pre_start"] = [{"command": shell(f"{MIGRATE}; exit 3")}]
    assert "The data was rolled back too" in site.upgrade(3)
    site.check_first_version()
    assert len(site.engine.json("/containers/json?all=1")) == 2


def test_a_hook_that_stops_a_service_runs_before_the_snapshot(deploy: Deploy) -> None:
    services = shop()
    services["db"]["pre_stop"] = [{"command": shell("echo flushed >> /data/rows")}]
    site = deploy(services)
    site.app |= {"command": shell(f"{MIGRATE}; exit 1"), "restart": "no"}
    site.upgrade(3)
    assert site.rows == {"order", "flushed"}


def test_a_service_behind_a_shell_saves_its_data_and_one_that_is_killed_is_named(deploy: Deploy) -> None:
    """The kernel drops a signal for a first process without a handler, so that shell would be killed."""
    program = "trap 'echo flushed >> /data/rows; exit' TERM; touch /dev/ready; sleep 99 & wait"
    settings = {"stop_signal": "SIGTERM", "volumes": ["./db:/data"]}
    cache = service(f'sh -c "{program}"; true', **settings)
    deaf = service(SERVE, stop_grace_period="1s", **settings)
    site = deploy({"app": service(depends_on=["cache", "deaf"]), "cache": cache, "deaf": deaf})
    site.app["environment"] = ["VERSION=2"]
    report = site.upgrade(0)
    assert site.rows == {"order", "flushed"}
    assert "\ndeaf did not stop in time and was killed" in report and "To do: Set `init: true` for deaf" in report


def test_a_cron_that_is_killed_at_each_stop_is_cured_by_the_advice(deploy: Deploy) -> None:
    cron = service("touch /dev/ready; exec crond -f -c /tmp", stop_signal="SIGTERM", stop_grace_period="2s")
    site = deploy({"app": cron | {"volumes": ["./db:/data"]}})
    site.app["init"] = True
    assert "Set `init: true` for app" in site.upgrade(0)
    site.app["environment"] = ["VERSION=2"]
    assert "To do: nothing." in site.upgrade(0)


@both_versions_of_compose
def test_a_command_with_a_line_break_after_its_quote_is_no_change(deploy: Deploy, is_current: bool) -> None:
    site = deploy({"app": service(command=f'sh -c "\n  {SERVE}\n"\n')}, is_current=is_current)
    assert "is up to date" in site.upgrade(0)


def test_a_failed_hook_is_named(deploy: Deploy) -> None:
    site = deploy({"app": service()})
    for kind in ("pre_start", "post_start"):
        site.services["app"] = site.app | {kind: [{"command": shell("exit 3")}]}
        assert f"\na `{kind}` hook of app has " in site.upgrade(3)
    site.services["app"] = site.app | {"pre_stop": [{"command": shell("exit 3")}]}
    assert "A `pre_stop` hook of app has failed" in site.upgrade(3)


@both_versions_of_compose
def test_a_run_that_lacks_a_file_or_the_name_of_the_project_says_so(deploy: Deploy, is_current: bool) -> None:
    site = deploy({"app": service()}, is_current=is_current)
    site.compose.write(prod_yaml="services: {app: {environment: [AUTH=on]}}")
    options = ["-f", f"{site.folder}/compose.yaml", "-f", f"{site.folder}/prod.yaml"]
    site.compose(*options, "up", "-d")
    assert f"add the options `{' '.join(options)}`" in site.upgrade(1)
    assert "is up to date" in site.upgrade(0, *options)
    site.compose.write(_env="COMPOSE_FILE=compose.yaml:prod.yaml")
    assert "is up to date" in site.upgrade(0)
    assert "To do: Repeat the command with `-p shop`." in site.upgrade(1, "-p", "other")


@both_versions_of_compose
def test_files_that_change_during_a_run_are_not_deployed(deploy: Deploy, is_current: bool) -> None:
    """The old container edits the file when the upgrade stops it, as the rsync of the next job might."""
    script = "trap 'sed -i s/VERSION=2/VERSION=3/ /project/compose.yaml; exit' TERM; touch /dev/ready; sleep 99 & wait"
    settings = {"volumes": [".:/project"], "labels": {"ishmael.snapshot": "-/project"}, "stop_signal": "SIGTERM"}
    site = deploy({"app": service() | settings | {"command": shell(script)}}, is_current=is_current)
    labels = site.inspect()["Config"]["Labels"]
    site.app["environment"] = ["VERSION=2"]
    site.upgrade(0)
    config = site.inspect()["Config"]
    assert "VERSION=3" in site.engine.out("exec", "shop-app-1", "cat", "/project/compose.yaml")
    assert "VERSION=2" in config["Env"]
    for label in ("com.docker.compose.project.config_files", "com.docker.compose.project.working_dir"):
        assert config["Labels"][label] == labels[label]


def test_a_removed_job_gets_its_new_build_and_its_tag_back_after_a_failure(deploy: Deploy, tmp_path: Path) -> None:
    def release(program: str) -> None:
        (tmp_path / "job/Dockerfile").write_text(f'FROM busybox\nCMD ["{program}"]\n')

    (tmp_path / "job").mkdir()
    release("true")
    app = service(depends_on={"job": {"condition": "service_completed_successfully"}})
    site = deploy({"app": app, "job": {"build": str(tmp_path / "job")}}, is_current=False)
    good_id = site.engine.json("/images/shop-job/json")["Id"]
    site.engine.cli("rm", "shop-job-1")
    release("false")
    assert "job has exited with code 1" in site.upgrade(3, "--build")
    assert site.engine.json("/images/shop-job/json")["Id"] == good_id
    assert "job was rolled back before" in site.upgrade(1, "--build")


def test_the_client_needs_no_calls_of_linux(deploy: Deploy) -> None:
    site = deploy({"app": service()})
    plugin = Path(site.engine.environment["DOCKER_CONFIG"], "cli-plugins/docker-upgrade")
    plugin.write_text(plugin.read_text().replace("import sys\n", f"import sys\n{LIKE_MACOS}"))
    site.app["environment"] = ["VERSION=2"]
    assert "shop was updated" in site.upgrade(0)


def test_a_service_that_was_down_before_is_named_and_does_not_hold_the_release_back(deploy: Deploy) -> None:
    site = deploy({"app": service(ports=["8080:80"])})
    site.compose("stop")
    site.engine.cli("run", "-d", "--name=other", "-p8080:80", "--stop-signal=KILL", "busybox", "sleep", "1000")
    assert site.compose.run("start").returncode
    site.app["environment"] = ["VERSION=2"]
    report = site.upgrade(3)
    assert "works again" not in report and "To do: Repair app." in report
    site.engine.cli("rm", "-f", "other")
    site.upgrade(0)
    assert site.inspect()["State"]["Running"]


def test_an_application_may_crash_until_its_database_answers_even_if_the_clock_jumps(deploy: Deploy) -> None:
    site = deploy({"app": service(depends_on=["db"]), "db": database()})
    site.services["db"]["command"] = shell(f"{GATE}; {DATABASE}")
    site.app["command"] = shell(f"{MIGRATE} || exit 1; {SERVE}")
    with site.upgrading(0):
        site.engine.wait_for(lambda: site.inspect().get("RestartCount", 0) >= 2, COMMAND_S)
        site.clock_offset.value = 43_200 * SECOND_NS
        site.engine.wait_for(lambda: site.inspect()["RestartCount"] >= 4, COMMAND_S)
        site.open_gate()
    assert "app crashed during the upgrade, but then recovered." in site.output


@pytest.mark.parametrize("victim", ["ctrl-c", "client", "compose", "engine"])
def test_an_upgrade_that_is_interrupted_during_up_is_rolled_back(deploy: Deploy, victim: str) -> None:
    site = deploy(shop())
    site.app["pre_start"] = [{"command": shell(f"{MIGRATE}; {GATE}")}]
    with site.upgrading(None if victim == "client" else 3) as process:
        site.engine.wait_for(lambda: "migrated" in site.rows, COMMAND_S)
        if victim == "engine":
            site.engine.kill()
            site.engine.start()
        elif victim == "compose":
            os.kill(site.compose_pid(), signal.SIGKILL)
        else:
            os.killpg(process.pid, signal.SIGINT if victim == "ctrl-c" else signal.SIGKILL)
    assert site.engine.json("/upgrades/shop/outcome")["ExitCode"] == 3
    site.check_first_version()
    site.open_gate()
    site.upgrade(0)


def test_other_clients_are_refused_and_a_closed_terminal_changes_nothing(deploy: Deploy) -> None:
    site = deploy(shop())
    site.app["pre_start"] = [{"command": shell(f"{MIGRATE}; {GATE}")}]
    with site.upgrading(None) as process:
        site.engine.wait_for(lambda: "migrated" in site.rows, COMMAND_S)
        os.killpg(process.pid, signal.SIGHUP)
        assert "abort it with `docker rollback shop`" in site.compose.run("down").stderr
        site.engine.cli("system", "prune", "-f")
        site.engine.cli("exec", "shop-db-1", "true")
        site.open_gate()
        assert site.engine.json("/upgrades/shop/outcome")["ExitCode"] == 0
        site.engine.wait_for(lambda: "shop was updated" in site.output, COMMAND_S)


def test_docker_rollback_aborts_an_upgrade(deploy: Deploy) -> None:
    site = deploy(shop())
    site.app["command"] = shell(f"{MIGRATE}; {GATE}; {SERVE}")
    with site.upgrading(3, "--no-rollback"):
        site.engine.wait_for(lambda: "migrated" in site.rows, COMMAND_S)
        assert "The data was rolled back too" in site.engine.out("rollback", "shop")
    site.check_first_version()


def test_a_failure_that_is_left_in_place_is_an_error_until_its_advice_is_followed(deploy: Deploy) -> None:
    site = deploy(shop())
    site.app |= {"command": shell(f"{MIGRATE}; exit 1"), "restart": "no"}
    assert "the old version with `docker rollback --with-data shop`" in site.upgrade(4, "--no-rollback")
    assert "An earlier error is still unresolved" in site.upgrade(4)
    assert (site.health(), site.rows) == (503, {"order", "migrated"})
    site.engine.cli("rollback", "--with-data", "shop")
    site.check_first_version()
    assert site.health() == 200


@pytest.mark.parametrize("fault", ["network", "container"])
def test_an_up_that_starts_nothing_is_taken_back_without_the_data(deploy: Deploy, fault: str) -> None:
    site = deploy(shop())
    if fault == "network":
        site.engine.cli("network", "create", "--subnet=10.77.0.0/24", "other")
        site.compose.write(compose_override_yaml="networks: {default: {ipam: {config: [subnet: 10.77.0.0/24]}}}")
    else:
        site.app["environment"] = ["VERSION=2"]
        missing = {"type": "bind", "source": "./missing", "target": "/x", "bind": {"create_host_path": False}}
        site.services["proxy"] = service(depends_on=["app"], volumes=[missing])
    assert "No data was rolled back." in site.upgrade(3)
    site.check_first_version()
    site.engine.cli("exec", "shop-app-1", *shell(MIGRATE))


def test_data_that_the_failed_version_has_created_is_empty_afterwards(deploy: Deploy) -> None:
    site = deploy(shop())
    site.app["volumes"] += ["./new:/folder", "media:/volume"]
    site.app |= {"command": shell("touch /folder/file /volume/file; exit 1"), "restart": "no"}
    site.upgrade(3)
    assert not any((site.folder / "new").iterdir())
    assert not site.engine.out("run", "--rm", "-v", "shop_media:/volume", "busybox", "ls", "/volume")


def test_a_large_folder_is_refused_with_two_labels_that_both_work(deploy: Deploy) -> None:
    site = deploy(shop(), "--folder-snapshot-limit=1MB")
    (site.folder / "db/large").write_bytes(os.urandom(2 << 20))
    site.app |= {"command": shell(f"{MIGRATE}; exit 1"), "restart": "no"}
    for options in (("--dry-run",), ()):
        report = site.upgrade(1, *options)
        assert report.index("`ishmael.snapshot: /data`") < report.index("`ishmael.snapshot: -/data`")
    site.check_first_version()

    site.services["db"]["labels"] = {"ishmael.snapshot": "/data"}
    site.upgrade(3)
    site.check_first_version()
    site.services["db"]["labels"] = {"ishmael.snapshot": "-/data"}
    report = site.upgrade(3, "--retry")
    assert (
        f"not in the snapshot: {site.folder}/db (left out by the label ishmael.snapshot)." in report
        and "To do: nothing" not in report
    )
    assert site.rows == {"order", "migrated"}


def test_a_folder_that_is_left_out_inside_a_saved_one_is_not_restored(deploy: Deploy) -> None:
    volumes = ["./files:/files", "./files/media:/media"]
    site = deploy({"app": service(volumes=volumes, labels={"ishmael.snapshot": "-/media"})})
    site.app |= {"command": shell("touch /files/new /media/new; exit 1"), "restart": "no"}
    site.upgrade(3)
    assert [str(path.relative_to(site.folder)) for path in site.folder.glob("files/**/new")] == ["files/media/new"]


def test_the_folder_with_the_compose_file_and_a_share_are_refused(
    deploy: Deploy, tmp_path_factory: pytest.TempPathFactory
) -> None:
    if shutil.which("bindfs") is None:
        pytest.skip("needs bindfs")
    share = tmp_path_factory.mktemp("share")
    subprocess.run(["bindfs", share, share], check=True)
    try:
        site = deploy({"app": service(volumes=[f"{share}:/photos", ".:/project"])})
        site.app["environment"] = ["VERSION=2"]
        report = site.upgrade(1)
        assert f"{share} is on" in report and "contains the Compose file" in report
        assert "`ishmael.snapshot: -/photos,-/project`" in report
        site.check_first_version()
        site.app["labels"] = {"ishmael.snapshot": "-/photos,-/project"}
        site.upgrade(0)
    finally:
        subprocess.run(["umount", "--lazy", share], check=True)


def test_a_project_on_an_attachable_overlay_is_refused_before_anything_stops(deploy: Deploy) -> None:
    site = deploy({"app": service()})
    site.engine.add_uplink()
    site.engine.cli("swarm", "init", "--advertise-addr=192.0.2.2")
    site.engine.cli("network", "create", "--driver=overlay", "--attachable", "mesh")
    site.compose.write(compose_override_yaml="networks: {default: {name: mesh, external: true}}")
    site.compose("up", "-d", "--force-recreate")
    before = started_at(site, "app")
    site.app["environment"] = ["VERSION=2"]
    assert "could not be rolled back" in site.upgrade(1)
    assert started_at(site, "app") == before
    site.upgrade(0, "--no-rollback")


@both_versions_of_compose
def test_a_service_in_the_network_of_another_is_updated_only_if_it_has_changed(
    deploy: Deploy, is_current: bool
) -> None:
    site = deploy({"vpn": service(restart="no"), "app": service(network_mode="service:vpn")}, is_current=is_current)
    assert "up to date" in site.upgrade(0)
    site.services["vpn"]["command"] = shell("sleep 1; exit 7")
    assert "\nvpn has exited with code 7." in site.upgrade(3)
    site.check_first_version()
    site.services["vpn"]["command"] = shell(SERVE)
    site.app["environment"] = ["VERSION=2"]
    assert "shop was updated: app (new settings)." in site.upgrade(0)
    assert "up to date" in site.upgrade(0)


@both_versions_of_compose
def test_replicas_networks_and_orphans_count_as_changes(deploy: Deploy, is_current: bool) -> None:
    site = deploy({"app": service(), "old": service()}, is_current=is_current)
    site.app["scale"] = 2
    del site.services["old"]
    assert "shop was updated: app (1 to 2 replicas)." in site.upgrade(0)
    assert "shop was updated: old (removed)." in site.upgrade(0, "--remove-orphans")
    assert sorted(site.compose.rows()) == ["shop-app-1", "shop-app-2"]
    if is_current:  # Compose 2.26 never changes a network.
        site.compose.write(compose_override_yaml="networks: {default: {internal: true}}")
        assert "app (new network)" in site.upgrade(0)
        assert "app" in site.inspect()["NetworkSettings"]["Networks"]["shop_default"]["DNSNames"]
    assert "up to date" in site.upgrade(0)


@pytest.mark.parametrize(
    ("key", "value"),
    [("internal", "true"), ("name", "other"), ("ipam", "{config: [{subnet: 10.99.0.0/24}]}")],
    ids=["internal", "name", "ipam"],
)
def test_a_changed_network_that_compose_keeps_is_reported_with_a_remedy(deploy: Deploy, key: str, value: str) -> None:
    site = deploy({"app": service(volumes=["/anonymous"])}, is_current=False)
    site.engine.out("exec", "shop-app-1", "sh", "-c", "echo order > /anonymous/orders")
    network = f"{{{key}: {value}, driver: bridge}}"
    site.compose.write(compose_override_yaml=f"networks: {{default: {network}}}")
    assert f"shop_default, because Compose does not notice the change of its `{key}`" in site.upgrade(1)
    site.compose("stop")
    site.engine.out("network", "rm", "shop_default")
    site.compose("up", "-d", "--force-recreate")
    assert "up to date" in site.upgrade(0)
    assert site.engine.out("exec", "shop-app-1", "cat", "/anonymous/orders").strip() == "order"


def test_a_failure_of_the_client_is_a_warning_and_a_stopped_service_is_left_alone(deploy: Deploy) -> None:
    site = deploy(shop())
    for problem, settings in (
        ("config` has failed", {"typo": 1}),
        ("pull of app has failed", {"image": "127.0.0.1:1/app", "pull_policy": "always"}),
    ):
        site.services["app"] = site.app | settings
        site.upgrade(1)
        assert problem in site.condition("upgrade")
    site.services["app"] = site.app | {"environment": ["VERSION=2"]}
    site.compose("stop", "app")
    assert "because app is stopped" in site.upgrade(1, "-f", "compose.yaml") and site.condition("upgrade")
    site.compose("down")
    assert "has no containers" in site.upgrade(1) and not site.condition("upgrade")


def test_an_upgrade_waits_for_another_and_leaves_inactive_profiles_alone(deploy: Deploy) -> None:
    app = service(depends_on={"search": {"condition": "service_started", "required": False}})
    site = deploy({"app": app, "search": service(profiles=["search"]), "admin": service()})
    site.services["admin"] |= {"profiles": ["tools"], "environment": ["VERSION=2"]}
    with closing(UnixConnection(str(site.engine.socket))) as other:
        other.request("POST", "/upgrades/shop/lock")
        response = other.getresponse()
        assert b"Lock" in response.readline()
        site.app["environment"] = ["VERSION=2"]
        with site.upgrading(0, "--remove-orphans"):
            site.engine.wait_for(lambda: "Waiting for another" in site.output, COMMAND_S)
            del site.app["environment"]
            site.write()
            response.close()
            other.close()
    assert "its active profiles: admin" in site.output and "up to date" in site.output


def test_a_version_includes_the_images_of_mounts_and_hooks(deploy: Deploy) -> None:
    site = deploy({"app": service(restart="no")})
    for name in ("code", "migrations"):
        site.engine.cli("tag", "busybox", name)
    site.app["command"] = shell(f"test -e /code/bin/sh || exit 1; {SERVE}")
    site.app["volumes"].append({"type": "image", "source": "code", "target": "/code"})
    site.app["pre_start"] = [{"image": "migrations", "command": shell("env | grep FIXED=1")}]
    site.upgrade(3)
    assert "was rolled back before" in site.upgrade(1)
    site.engine.request(
        "POST", "/images/load", image_of(busybox_layer(), Env=["FIXED=1"]).docker_archive("migrations:latest")
    )
    site.upgrade(0)
    site.engine.request("POST", "/images/load", image_of(layer_of({"empty": b""})).docker_archive("code:latest"))
    assert "app (new mounted image)" in site.upgrade(3)


def test_a_missing_image_is_built_and_an_existing_one_only_with_build(deploy: Deploy) -> None:
    site = deploy({"app": service()})
    dockerfile = site.folder / "www/Dockerfile"
    dockerfile.write_text("FROM busybox\nENV VERSION=2\n")
    site.app["build"] = "www"
    del site.app["image"], site.app["pull_policy"]
    site.services["worker"] = service(image="shop-app", pull_policy="missing")
    assert "shop was updated: app (new image), worker (new)." in site.upgrade(0)
    dockerfile.write_text("FROM busybox\nENV VERSION=3\n")
    assert "not rebuilt without --build: app" in site.upgrade(0) and "up to date" in site.output
    site.upgrade(0, "--build")
    assert "VERSION=3" in site.inspect("worker")["Config"]["Env"]

    assert "compose up" not in site.engine.out("rollback", "shop")
    site.compose("up", "-d")
    assert "VERSION=2" in site.inspect()["Config"]["Env"]
    assert "was rolled back before" in site.upgrade(1, "--build")
    assert "VERSION=2" in site.engine.json("/images/shop-app/json")["Config"]["Env"]
    site.upgrade(0, "--retry")
    assert "VERSION=3" in site.inspect()["Config"]["Env"]


def test_a_provider_does_not_hide_that_a_version_was_rolled_back(deploy: Deploy, tmp_path: Path) -> None:
    provider = tmp_path / "provider"
    provider.write_text("""#!/bin/sh\necho '{"type": "setenv", "message": "URL=example.com"}'\n""")
    provider.chmod(0o755)
    site = deploy({"app": service(depends_on=["cloud"]), "cloud": {"provider": {"type": str(provider)}}})
    site.engine.request("POST", "/images/load", image_of(busybox_layer(), Env=["A=2"]).docker_archive("busybox:latest"))
    assert "Only the images of app were compared" in site.upgrade(0)
    site.engine.cli("rollback", "shop")
    assert "was rolled back before" in site.upgrade(1)


def test_compose_up_takes_no_snapshot_and_undo_brings_back_what_it_has_replaced(deploy: Deploy) -> None:
    site = deploy(shop())
    site.app |= {"command": "false", "labels": {"ishmael.on-failed-update": "rollback"}}
    site.write()
    assert "has no effect" in site.compose.run("up", "-d").stderr
    assert (site.engine.json("/snapshots"), site.health()) == ([], 200)
    assert "`docker undo --replace`" in site.engine.cli("rollback", "shop", check=False).stderr
    site.engine.cli("undo", "--replace")
    site.check_first_version()
