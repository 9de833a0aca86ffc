"""`docker upgrade --all` repeats each person's command, and brings only new images."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.upgrade.shared_host import ALICE, SharedHost, shared_host

pytestmark = [pytest.mark.root, pytest.mark.slow]
PASSWORD = "s3cret-$$-word"


@pytest.fixture
def host(tmp_path: Path) -> Iterator[SharedHost]:
    with shared_host(tmp_path, "--upgrade-observation=1") as host:
        yield host


@pytest.mark.parametrize("is_current", [True, False], ids=["current Compose", "Compose of Debian"])
def test_a_project_is_updated_as_its_user_with_its_options_and_logins(tmp_path: Path, is_current: bool) -> None:
    with shared_host(tmp_path, is_current=is_current, users={"alice": "open sesame"}) as host:
        host.run("", "login", "-u", "alice", "-p", "open sesame", host.registry.address, uid=ALICE)
        host.write("alice/photos/first", "photo")
        optional = {"debug": {"condition": "service_started", "required": False}}
        app = host.service(volumes=["~/photos:/photos:ro"], env_file="app.env", depends_on=optional)
        del app["network_mode"]
        host.write("album/compose.yaml", {"services": {"app": app, "debug": host.service(profiles=["debug"])}})
        host.write("album/app.env", "GREETING=grüß 🐳")
        environment = {"PASSWORD": PASSWORD, "WHO": "${USER} ${PWD} ${TIMER_SECRET:-}"}
        host.write("album/live.yaml", {"services": {"app": {"environment": environment}}})
        options = ("-f", "compose.yaml", "-f", "live.yaml")
        host.deploy("album", *options, uid=ALICE)
        before = host.inspect("album")
        host.publish("2")
        assert "A run would update app" in host.night("--dry-run")
        assert "is too young" in host.night("--min-age", "3d")
        host.night("--except", "album")
        assert host.version("album") == "1"

        host.night()
        after = host.inspect("album")
        assert host.version("album") == "2"
        assert (after["Mounts"], set(after["Config"]["Env"])) == (before["Mounts"], set(before["Config"]["Env"]))
        for label in ("config-hash", "project.config_files", "project.working_dir"):
            key = f"com.docker.compose.{label}"
            assert after["Config"]["Labels"][key] == before["Config"]["Labels"][key]
        assert host.texts()[-1] == "`docker upgrade --all` has news.\nalbum was updated: app (1 to 2)."
        assert "s3cret" not in host.engine.replay("log", "--json").stdout + host.engine.log.read_text()

        starts, texts = host.starts(), host.texts()
        host.run("album", "compose", *options, "up", "-d", uid=ALICE)
        assert "album is up to date" in host.night()
        assert (host.starts(), host.texts()) == (starts, texts)

        host.passwd.write_text(Path("/etc/passwd").read_text())
        host.publish("3")
        assert "its user is gone" in host.night()
        assert host.starts() == starts


def test_updates_go_on_after_down_a_prune_a_rollback_and_a_restart(host: SharedHost) -> None:
    job = host.service(command="true", restart="no")
    app = host.service(depends_on={"migrate": {"condition": "service_completed_successfully"}})
    host.write("wiki/compose.yaml", {"services": {"app": app, "migrate": job, "seed": job}})
    host.deploy("wiki")
    host.run("wiki", "compose", "down")
    host.engine.forget()
    host.night()
    host.run("wiki", "compose", "up", "-d")
    host.engine.cli("wait", "wiki-seed-1")
    host.engine.cli("container", "prune", "-f")
    host.engine.restart()
    starts = host.starts()
    assert "wiki is up to date" in host.night()
    assert host.starts() == starts
    host.publish("2")
    host.night()
    assert host.version("wiki") == "2"

    host.run("", "rollback", "--force", "wiki")
    assert "was rolled back before" in host.night()
    assert host.version("wiki") == "1"
    host.run("wiki", "upgrade", "--timeout", "1h", code=1)
    assert host.engine.json("/upgrades/wiki/record")["Record"]["Timeout"] == "1h0m0s"
    host.publish("3")
    host.night()
    assert (host.version("wiki"), host.warning()) == ("3", "")


def test_a_failure_is_sent_at_once_and_the_rest_in_one_summary(host: SharedHost) -> None:
    for project in ("bad", "good", "halted", "shop", "unknown"):
        settings = {} if project == "bad" else {"command": "sleep 1000"}
        host.write(f"{project}/compose.yaml", {"services": {"app": host.service(restart="no", **settings)}})
        host.run(project, "compose", "up", "-d")
    for project in ("bad", "good"):
        host.run(project, "upgrade")
    host.run("shop", "upgrade", "--online")
    host.run("unknown", "upgrade", "--dry-run")
    host.run("unknown", "upgrade", "app")
    host.run("halted", "compose", "stop")
    host.engine.cli("run", "-d", "--name", "loner", "--network", "none", host.image)
    host.publish("2", "exit 1")
    host.night(code=3)
    assert [host.version(project) for project in ("bad", "good", "shop", "unknown")] == ["1", "2", "1", "1"]
    failure, exposure, summary = host.texts()
    assert failure.startswith("The upgrade of bad has failed")
    for text in (exposure, host.run("", "why", "bad")):  # The update of good has moved the tag that bad has too.
        assert "`docker compose up` would deploy" in text
    for news in ("good was updated", "halted is not covered", "shop is not covered", "loner is not covered"):
        assert news in summary
    assert host.warning() == "`docker upgrade --all` skips unknown"
    host.night()
    assert host.texts() == [failure, exposure, summary]

    command = summary.partition("As its owner, run `")[2].partition("`")[0]
    assert command.startswith(f"cd {host.root}/unknown && docker upgrade ")
    host.run("unknown", *command.split()[4:])
    host.engine.wait_for(lambda: not host.warning())


def test_changed_settings_wait_for_a_person(host: SharedHost) -> None:
    host.write("wiki/compose.yaml", {"services": {"app": host.service(environment={"PORT": "${PORT}"})}})
    host.deploy("wiki", PORT="80")
    host.publish("2")
    starts = host.starts()
    assert f"first put them into {host.root}/wiki/.env" in host.night()
    assert (host.starts(), host.warning()) == (starts, "`docker upgrade --all` skips wiki")
    host.night("--except", "wiki", "--dry-run")
    assert host.warning()
    host.night("--except", "wiki")
    host.engine.wait_for(lambda: not host.warning())

    host.write("wiki/.env", "PORT=80")
    host.run("wiki", "compose", "up", "-d", PORT="81")
    assert "the containers of app have other settings" in host.night()
    assert host.version("wiki") == "1"
    host.run("wiki", "compose", "up", "-d")
    host.night()
    assert host.version("wiki") == "2"
    assert "cannot take --build" in host.night("--build", code=1)


@pytest.mark.parametrize("options", [(), ("-f", "compose.yaml")])
def test_the_advice_keeps_an_override_that_was_added_later(host: SharedHost, options: tuple[str, ...]) -> None:
    def follow_advice() -> None:
        command = host.night().partition("`cd ")[2].partition("`")[0]
        host.run("wiki", *command.split()[3:])

    host.write("wiki/compose.yaml", {"services": {"app": host.service()}})
    host.run("wiki", "compose", "up", "-d")
    if options:
        host.run("wiki", "upgrade", *options)
    else:
        follow_advice()
    host.write("wiki/compose.override.yaml", {"services": {"app": {"environment": ["AUTH=on"]}}})
    host.run("wiki", "compose", "up", "-d")
    follow_advice()
    assert "AUTH=on" in host.inspect("wiki")["Config"]["Env"] and "wiki is up to date" in host.night()

    (host.root / "wiki").rename(host.root / "moved")
    assert "If it was moved" in host.night() and host.warning()


def test_a_running_service_of_another_profile_is_named_once(host: SharedHost) -> None:
    host.write("wiki/compose.yaml", {"services": {"app": host.service(), "search": host.service(profiles=["more"])}})
    host.deploy("wiki")
    host.run("wiki", "compose", "--profile", "more", "up", "-d")
    for _ in range(2):
        assert "In wiki, search is not covered" in host.night()
    assert len(host.texts()) == 1
    host.run("wiki", "upgrade", "--profile", "more")
    assert "not covered" not in host.night()


def test_later_versions_of_a_pinned_tag_are_told_once_and_never_deployed(host: SharedHost, tmp_path: Path) -> None:
    for tag in ("1.2.3", "1.4.0", "2.0.1", "2.1.0-rc1"):
        host.publish(tag, tag=tag)
    host.write("wiki/compose.yaml", {"services": {"app": host.service(image=f"{host.image}:1.2.3")}})
    host.deploy("wiki")
    for _ in range(2):
        assert "wiki is up to date, with pinned images for app." in host.night()
    news = "In wiki, app is pinned to 1.2.3; 1.4.0 and 2.0.1 exist."
    assert host.texts() == [f"`docker upgrade --all` has news.\n{news}"]
    assert (host.version("wiki"), host.warning()) == ("1.2.3", "")
    assert (tmp_path / "access.log").read_text().count("/tags/list") == 1


def test_a_service_is_left_out_while_another_project_uses_its_network(host: SharedHost) -> None:
    host.write("vpn/compose.yaml", {"services": {"app": host.service()}})
    host.write("guest/compose.yaml", {"services": {"app": host.service(network_mode="container:vpn-app-1")}})
    host.deploy("vpn")
    host.run("guest", "compose", "up", "-d")
    host.publish("2")
    assert "guest-app-1 uses the network of app" in host.night(code=1)
    assert host.version("vpn") == "1"
    host.run("guest", "compose", "stop")
    host.run("vpn", "upgrade", code=1)
    host.run("vpn", "upgrade", "--retry")
    host.run("guest", "compose", "up", "-d", "--force-recreate")
    assert (host.version("vpn"), host.inspect("guest")["State"]["Running"]) == ("2", True)


def test_an_image_that_was_only_built_waits_for_a_person(host: SharedHost) -> None:
    host.write("wiki/Dockerfile", f"FROM {host.image}")
    host.write("wiki/compose.yaml", {"services": {"app": host.service(image="own", build=".")}})
    host.deploy("wiki")
    assert "In wiki, app is not covered, because it has `build`" in host.night()
    host.write("wiki/Dockerfile", f"FROM {host.image}\nLABEL org.opencontainers.image.version=draft")
    host.run("wiki", "compose", "build")
    assert "was built or loaded, but not deployed" in host.night()
    assert (host.version("wiki"), host.warning()) == ("1", "`docker upgrade --all` skips wiki")
    host.run("wiki", "upgrade")
    assert "wiki is up to date" in host.night()
    assert host.version("wiki") == "draft"


def test_an_edited_file_that_no_container_has_read_waits_for_a_person(host: SharedHost) -> None:
    host.write("wiki/app.conf", "works")
    host.write("wiki/compose.yaml", {"services": {"app": host.service(volumes=["./app.conf:/app.conf:ro"])}})
    host.deploy("wiki")
    (host.root / "wiki/app.conf").unlink()
    host.write("wiki/app.conf", "half edited")
    host.publish("2")
    assert "`docker restart wiki-app-1`" in host.night()
    assert host.version("wiki") == "1"
    host.run("", "restart", "wiki-app-1")
    host.night()
    assert (host.version("wiki"), host.warning()) == ("2", "")


def test_a_project_that_now_runs_from_a_copy_of_its_folder_is_not_deployed_from_the_old_one(host: SharedHost) -> None:
    model = {"services": {"app": host.service(secrets=["key"])}, "secrets": {"key": {"file": "key"}}}
    for folder, key in (("wiki", "old"), ("disk/wiki", "new")):
        host.write(f"{folder}/compose.yaml", model)
        host.write(f"{folder}/key", key)
    host.deploy("wiki")
    host.run("wiki", "compose", "down")
    host.run("disk/wiki", "compose", "up", "-d")
    host.publish("2")
    assert f"run `cd {host.root}/disk/wiki && docker upgrade " in host.night()
    assert host.version("wiki") == "1"
    host.run("disk/wiki", "upgrade")
    host.publish("3")
    host.night()
    assert (host.version("wiki"), host.engine.out("exec", "wiki-app-1", "cat", "/run/secrets/key")) == ("3", "new")


def test_a_file_that_a_person_has_dropped_does_not_stop_the_timer(host: SharedHost) -> None:
    host.write("wiki/compose.yaml", {"services": {"app": host.service()}})
    host.write("wiki/empty.yaml", {"services": {}})
    host.deploy("wiki", "-f", "compose.yaml", "-f", "empty.yaml")
    host.run("wiki", "upgrade", "-f", "compose.yaml")
    host.publish("2")
    host.night()
    assert host.version("wiki") == "2"


def test_a_moved_project_keeps_its_second_file_and_its_data(host: SharedHost) -> None:
    host.write("wiki/data/rows", "100")
    host.write("wiki/compose.yaml", {"services": {"app": host.service(volumes=["./data:/data"])}})
    host.write("wiki/live.yaml", {"services": {"app": {"environment": ["AUTH=on"]}}})
    host.deploy("wiki", "-f", "compose.yaml", "-f", "live.yaml")
    (host.root / "wiki").rename(host.root / "moved")
    assert "live.yaml, which this run does not read" in host.run("moved", "upgrade", "-p", "wiki", code=1)
    host.run("", "restart", "wiki-app-1")  # That creates the former folder again, as a reboot would.
    for command in host.night().partition("If it was moved, run `")[2].partition("`")[0].split(" && "):
        host.run("moved", *command.split()[1:])
    host.publish("2")
    host.night()
    assert host.version("wiki") == "2"
    assert host.engine.out("exec", "wiki-app-1", "sh", "-c", "echo $AUTH $(cat /data/rows)") == "on 100"


@pytest.mark.parametrize("is_created", [False, True], ids=["pruned", "only created"])
def test_the_timer_does_not_follow_a_link_for_a_job_that_has_not_run(host: SharedHost, is_created: bool) -> None:
    host.write("outside/file", "")
    job = host.service(command="touch /cache/written", restart="no", volumes=["./data/cache:/cache"])
    app = host.service(volumes=["./data:/data"], depends_on={"job": {"condition": "service_completed_successfully"}})
    host.write("wiki/compose.yaml", {"services": {"app": app, "job": job}})
    host.deploy("wiki")
    host.engine.cli("container", "prune", "-f")
    if is_created:
        host.run("wiki", "compose", "create", "job")
    host.engine.cli("exec", "wiki-app-1", "sh", "-c", f"rm -r /data/cache; ln -s {host.root}/outside /data/cache")
    host.publish("2")
    assert "could have made the link" in host.night()
    assert not (host.root / "outside/written").exists()


def test_a_pruned_job_does_not_follow_a_link_that_is_made_while_the_timer_stops_a_service(host: SharedHost) -> None:
    host.write("outside/file", "")
    job = host.service(command="touch /cache/written", restart="no", volumes=["./data/cache:/cache"])
    script = f"trap 'rm -r /data/cache; ln -s {host.root}/outside /data/cache; exit' TERM; sleep 1d & wait"
    app = host.service(command=["sh", "-c", script], stop_signal="SIGTERM", volumes=["./data:/data"])
    app["depends_on"] = {"job": {"condition": "service_completed_successfully"}}
    host.write("wiki/compose.yaml", {"services": {"app": app, "job": job}})
    host.deploy("wiki")
    host.engine.cli("container", "prune", "-f")
    host.publish("2")
    assert "could have made it" in host.night(code=3)
    assert not (host.root / "outside/written").exists()


def test_a_pruned_job_does_not_get_an_image_that_was_only_built(host: SharedHost) -> None:
    host.write("wiki/Dockerfile", f"FROM {host.image}")
    job = host.service(image="own", build=".", command="true", restart="no")
    app = host.service(depends_on={"job": {"condition": "service_completed_successfully"}})
    host.write("wiki/compose.yaml", {"services": {"app": app, "job": job}})
    host.deploy("wiki")
    host.engine.cli("container", "prune", "-f")
    assert "wiki is up to date" in host.night()
    host.write("wiki/Dockerfile", f"FROM {host.image}\nLABEL draft=1")
    host.run("wiki", "compose", "build")
    host.publish("2")
    assert "a new image of job was built or loaded" in host.night()
    assert host.version("wiki") == "1"


def test_a_stopped_service_with_an_update_does_not_keep_the_project_from_the_timer(host: SharedHost) -> None:
    host.write("wiki/compose.yaml", {"services": {"app": host.service(), "side": host.service()}})
    host.run("wiki", "compose", "up", "-d")
    host.run("wiki", "compose", "stop", "side")
    host.publish("2")
    host.run("wiki", "upgrade", code=1)
    host.publish("3")
    host.night()
    assert (host.version("wiki"), host.warning()) == ("3", "")


def test_a_stopped_service_whose_data_was_copied_is_not_started_on_the_old_folder(host: SharedHost) -> None:
    for folder in ("small", "large"):
        host.write(f"wiki/{folder}/rows", folder)
    host.write("wiki/compose.yaml", {"services": {"app": host.service(volumes=["./small:/data"])}})
    host.deploy("wiki")
    host.run("wiki", "compose", "stop")
    host.write("wiki/compose.yaml", {"services": {"app": host.service(volumes=["./large:/data"])}})
    advice = host.run("wiki", "upgrade", code=1).partition("To do:")[2].split("`")[1]
    host.run("wiki", *advice.split()[1:])
    assert host.engine.out("exec", "wiki-app-1", "cat", "/data/rows") == "large"


def test_an_edit_does_not_release_an_image_that_was_rolled_back(host: SharedHost) -> None:
    host.write("wiki/compose.yaml", {"services": {"app": host.service(restart="no")}})
    host.deploy("wiki")
    host.publish("2", "exit 1")
    host.night(code=3)
    starts = host.starts()
    host.write("wiki/compose.yaml", {"services": {"app": host.service(restart="no", environment=["THEME=dark"])}})
    refusal = host.run("wiki", "upgrade", code=1)
    assert "repeat the command with `--pull missing`" in refusal and "A plain" not in refusal
    assert host.starts() == starts

    host.run("wiki", "upgrade", "--pull", "missing")
    assert "THEME=dark" in host.inspect("wiki")["Config"]["Env"]
    assert "was rolled back before" in host.night() and host.version("wiki") == "1"
    host.publish("3")
    host.night()
    assert host.version("wiki") == "3"


def test_the_timer_restarts_no_service_on_a_file_that_was_edited_in_place(host: SharedHost) -> None:
    host.write("proxy/settings", "good")
    host.write("proxy/compose.yaml", {"services": {"app": host.service(volumes=["./settings:/settings:ro"])}})
    host.deploy("proxy")
    host.write("proxy/settings", "half finished")
    assert "proxy is up to date" in host.night()
    host.publish("2")
    starts = host.starts()
    assert "proxy/settings was edited after app has started" in host.night()
    assert host.starts() == starts and "skips proxy" in host.warning()
    host.run("proxy", "upgrade")
    assert host.version("proxy") == "2" and not host.warning()
