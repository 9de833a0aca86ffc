"""`docker upgrade --all` gives what runs the newer images of its tags, from what the engine remembers."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.upgrade.shared_host import ALICE, SharedHost, shared_host

pytestmark = [pytest.mark.root, pytest.mark.slow]
PASSWORD = "s3cret-$$-word"
AWAITED = {"condition": "service_completed_successfully"}


@pytest.fixture
def host(tmp_path: Path) -> Iterator[SharedHost]:
    with shared_host(tmp_path, "--upgrade-observation=1") as host:
        yield host


def up(host: SharedHost, project: str, **services: dict) -> None:
    host.write(f"{project}/compose.yaml", {"services": services, "volumes": {"data": {}}})
    host.run(project, "compose", "up", "-d")


def with_data(host: SharedHost, **settings: object) -> dict:
    return host.service(volumes=["data:/data"], **settings)


def uncovered(output: str) -> dict[str, str]:
    rows = (line.partition("   ") for line in output.partition("NOT UPDATED")[2].splitlines()[1:])
    return {name: rest.strip() for name, _, rest in rows}


def test_a_project_is_updated_with_its_creators_logins_and_without_its_files(tmp_path: Path) -> None:
    with shared_host(tmp_path, "--upgrade-observation=1", users={"alice": "open sesame"}) as host:
        host.run("", "login", "-u", "alice", "-p", "open sesame", host.registry.address, uid=ALICE)
        app = with_data(host, environment={"PASSWORD": PASSWORD}, secrets=["key"])
        secrets = {"key": {"environment": "KEY"}}
        host.write("album/compose.yaml", {"services": {"app": app}, "volumes": {"data": {}}, "secrets": secrets})
        host.run("album", "compose", "up", "-d", uid=ALICE, KEY="s3cret-key")
        shutil.rmtree(host.root / "album")
        host.publish("2")
        assert "An upgrade would update app" in host.night("--dry-run")
        assert "will not be old enough" in host.night("--min-age", "3d")
        assert uncovered(host.night("--except", "album")) == {"album": "it is excluded with `--except`."}
        assert host.version("album") == "1"

        for version in ("2", "3"):
            host.publish(version)
            host.night()
            assert host.version("album") == version
        seen = host.engine.out("exec", "album-app-1", "sh", "-c", "echo $PASSWORD; cat /run/secrets/key")
        assert seen.split() == ["s3cret-$-word", "s3cret-key"]
        assert host.texts()[-1] == "`docker upgrade --all` has news.\nalbum was updated: app (2 to 3)."
        assert "s3cret" not in host.engine.replay("log", "--json").stdout + host.engine.log.read_text()

        host.passwd.write_text(Path("/etc/passwd").read_text())
        host.publish("4")
        assert "the pull of app has failed" in uncovered(host.night(code=1))["album"]
        texts = host.texts()
        host.night(code=1)
        assert (host.version("album"), host.texts()) == ("3", texts)
        host.run("", "login", "-u", "alice", "-p", "open sesame", host.registry.address)
        host.night()
        assert host.version("album") == "4"


def test_updates_go_on_after_an_edit_a_prune_a_rollback_and_a_restart(host: SharedHost) -> None:
    migrate, seed = (with_data(host, command=f"sh -c 'echo {n} >>/data/runs'", restart="no") for n in ("job", "seed"))
    up(host, "wiki", app=with_data(host, depends_on={"migrate": AWAITED}), migrate=migrate, seed=seed)
    host.engine.cli("wait", "wiki-seed-1")
    up(
        host,
        "wiki",
        app=with_data(host, depends_on={"migrate": AWAITED}, environment=["A=edited"]),
        migrate=migrate,
        seed=seed,
    )
    host.engine.cli("wait", "wiki-seed-1")
    host.engine.cli("exec", "wiki-app-1", "rm", "/data/runs")
    host.publish("2")
    host.night()
    assert host.version("wiki") == "2"
    assert host.engine.out("exec", "wiki-app-1", "sh", "-c", "echo $A $(cat /data/runs)") == "edited job"

    host.engine.cli("container", "prune", "-f")
    assert sorted(host.engine.out("ps", "-a", "--format={{.Names}}").split()) == ["wiki-app-1", "wiki-migrate-1"]
    host.engine.restart()
    starts = host.starts()
    assert "wiki is up to date" in host.night()
    assert host.starts() == starts
    host.run("", "rollback", "--force", "wiki")
    assert "was rolled back before" in host.night()
    assert host.version("wiki") == "1"
    host.publish("3")
    host.night()
    assert (host.version("wiki"), host.warning()) == ("3", "")

    host.engine.cli("rm", "wiki-migrate-1")
    host.publish("4")
    assert "its one-time service migrate was removed" in uncovered(host.night())["wiki"]
    assert (host.version("wiki"), host.warning()) == ("3", "`docker upgrade --all` skips wiki")


def test_a_failure_is_sent_at_once_and_the_rest_in_one_summary(host: SharedHost) -> None:
    up(host, "bad", app=with_data(host, restart="on-failure:1"))
    up(host, "good", app=with_data(host, command="sleep 1000"))
    host.engine.cli("exec", "bad-app-1", "sh", "-c", "echo 100 >/data/rows")
    host.publish("2", "echo damaged >/data/rows; exit 1")
    host.night(code=3)
    assert [host.version(project) for project in ("bad", "good")] == ["1", "2"]
    assert host.engine.out("exec", "bad-app-1", "cat", "/data/rows") == "100"
    failure, exposure, summary = host.texts()
    assert failure.startswith("The upgrade of bad has failed")
    for text in (exposure, host.run("", "why", "bad")):  # The update of good has moved the tag that bad has too.
        assert "`docker compose up` would deploy" in text
    assert "good was updated" in summary
    host.night()
    assert host.texts() == [failure, exposure, summary]


def test_a_rollback_keeps_what_an_unchanged_service_had_only_in_memory(host: SharedHost) -> None:
    host.publish("1", tag="cache")
    script = "keys=$(cat /data/keys); trap 'keys=50' USR1; trap 'echo $keys >/data/keys; exit' TERM; "
    script += "while :; do sleep 1d & wait; done"
    command = ["sh", "-c", script.replace("$", "$$")]
    cache = with_data(host, image=f"{host.image}:cache", command=command, stop_signal="SIGTERM")
    up(host, "shop", app=host.service(restart="on-failure:1"), cache=cache)
    host.run("shop", "upgrade")
    host.engine.cli("kill", "--signal=USR1", "shop-cache-1")
    host.publish("2", "exit 1")
    assert "although they were not updated: cache" in host.night(code=3)
    assert host.engine.out("exec", "shop-cache-1", "cat", "/data/keys") == "50"


def test_an_inline_config_is_compared_with_what_the_container_was_given(host: SharedHost) -> None:
    def write(content: str) -> None:
        configs = {"motd": {"content": content}}
        host.write("wiki/compose.yaml", {"services": {"app": host.service(configs=["motd"])}, "configs": configs})

    write("first")
    host.run("wiki", "compose", "up", "-d")
    host.engine.cli("exec", "wiki-app-1", "sh", "-c", "echo changed by the program >/motd")
    assert "is up to date" in host.run("wiki", "upgrade")
    write("second")
    advice = host.run("wiki", "upgrade", code=1).partition("To do:")[2].split("`")[1]
    host.run("wiki", *advice.split()[1:])
    assert host.engine.out("exec", "wiki-app-1", "cat", "/motd") == "second"


def test_one_table_says_what_is_not_covered_and_a_night_sends_only_its_changes(host: SharedHost) -> None:
    up(host, "dev", app=with_data(host, restart="no"))
    up(host, "empty", app=host.service())
    up(host, "halted", app=with_data(host))
    host.run("halted", "compose", "stop")
    up(host, "hooked", app=with_data(host, post_start=[{"command": "true"}]))
    host.run("hooked", "upgrade")
    up(host, "shop", app=with_data(host))
    host.run("shop", "upgrade", "--online")
    host.engine.cli("tag", host.image, "own")
    off = {"com.centurylinklabs.watchtower.enable": "false"}
    up(host, "mixed", app=with_data(host), off=host.service(labels=off), own=host.service(image="own"))
    up(host, "large", app=with_data(host))
    host.write("blob", "x" * (1 << 20))
    host.engine.cli("stop", "large-app-1")
    host.engine.cli("cp", str(host.root / "blob"), "large-app-1:/")
    host.engine.cli("start", "large-app-1")
    for name, *options in (("loner",), ("pod", "--label=io.kubernetes.pod.uid=1")):
        host.engine.cli("run", "-d", "--name", name, "--network=none", *options, host.image)
    host.publish("2")
    reasons = {
        "dev": "it has no restart policy",
        "empty": "it has no volume or folder with data that a snapshot could save",
        "halted": "it is stopped",
        "hooked": "it has a hook",
        "large": "the files that were copied into it are too large",
        "loner": "it is not part of a Compose project",
        "mixed/off": "it has the label `com.centurylinklabs.watchtower.enable=false`",
        "mixed/own": "its image was not pulled from a registry under the name own",
        "pod": "it is managed by an orchestrator, such as Swarm",
        "shop": "its last upgrade used `--online`",
    }
    table = uncovered(host.night("--dry-run"))
    assert {name: row[: len(reasons[name])] for name, row in table.items()} == reasons
    ids = set(host.starts())
    host.night()
    assert host.version("mixed") == "2"
    assert set(host.starts()) - ids == {host.inspect("mixed")["Id"]}
    texts = host.texts()
    assert all(
        f"{name} is not updated automatically, because {reason}" in texts[-1] for name, reason in reasons.items()
    )
    host.night()
    assert host.texts() == texts

    host.run("", *table["empty"].rpartition("run `docker ")[2].partition("`")[0].split())
    host.run("dev", "upgrade")
    host.publish("3")
    assert uncovered(host.night()).keys() == reasons.keys() - {"dev", "empty"}
    assert (host.version("empty"), host.version("dev")) == ("3", "3")
    assert "cannot be combined with --build" in host.night("--build", code=1)


def test_a_container_from_docker_run_is_a_project_of_one(host: SharedHost) -> None:
    engine = host.engine

    def seen() -> list[str]:
        version = engine.json("/containers/wiki/json")["Config"]["Labels"]["org.opencontainers.image.version"]
        return [version, *engine.out("exec", "wiki", "cat", "/data/rows", "/anonymous/rows").split()]

    up(host, "wiki", app=with_data(host, command="sleep 1000"))
    engine.cli("run", "-d", "--name=wiki", "--stop-signal=KILL", "-v", "rows:/data", "-v", "/anonymous", host.image)
    engine.cli("exec", "wiki", "sh", "-c", "echo 100 | tee /data/rows /anonymous/rows")
    engine.cli("network", "create", "later")
    engine.cli("network", "connect", "--alias=pages", "later", "wiki")
    engine.cli("update", "--memory=64m", "--memory-swap=64m", "wiki")
    host.publish("2")
    assert "container:wiki was updated: wiki (1 to 2)" in host.run("", "upgrade", "--container", "wiki")
    successor = engine.json("/containers/wiki/json")
    assert (seen(), host.version("wiki")) == (["2", "100", "100"], "1")
    assert successor["HostConfig"]["Memory"] == 64 << 20
    assert successor["NetworkSettings"]["Networks"]["later"]["Aliases"] == ["pages"]

    host.publish("3", "echo damaged | tee /data/rows /anonymous/rows; exit 1")
    advice = host.night(code=3).partition("More: ")[2].partition("\n")[0]
    assert seen() == ["2", "100", "100"]
    assert "The upgrade of container:wiki has failed" in host.run("", *advice.split()[1:])
    refusal = engine.cli("undo", "--replace", "--type=container", "wiki", check=False).stderr
    assert "`docker rollback container:wiki`" in refusal
    rescue = refusal.split("`")[-2].replace("NAME", "look").split()[1:]
    assert "look is not started" in engine.cli(*rescue).stderr
    assert (seen(), engine.json("/containers/look/json")["State"]["Running"]) == (["2", "100", "100"], False)
    engine.cli("rm", "look")
    host.run("", "rollback", "--force", "container:wiki")
    assert (seen(), host.version("wiki")) == (["1", "100", "100"], "3")


def test_consent_belongs_to_a_container_and_not_to_its_name(host: SharedHost) -> None:
    run = ("run", "-d", "--name=db", "--stop-signal=KILL", "--network=none", host.image)
    host.engine.cli(*run)
    host.run("", "upgrade", "--container", "db")
    host.engine.cli("rename", "db", "former")
    other = host.engine.out(*run)
    host.publish("2")
    output = host.night()
    assert "container:former was updated" in output and list(uncovered(output)) == ["db"]
    assert host.engine.json("/containers/db/json")["Id"] == other


def test_the_advice_about_a_moved_volume_works_for_a_container_that_shares_a_network(host: SharedHost) -> None:
    host.publish("1", Volumes={"/data": {}})
    host.publish("1", tag="vpn")
    up(host, "wiki", vpn=host.service(image=f"{host.image}:vpn"), app=host.service(network_mode="service:vpn"))
    host.publish("2", Volumes={"/config": {}})
    row = uncovered(host.night(code=1))["wiki"]
    assert "app would start with an empty /data" in row and host.version("wiki") == "1"
    host.run("", *row.split("`")[1].split()[1:])
    assert host.version("wiki") == "2"


def test_odd_services_do_not_end_the_night(host: SharedHost) -> None:
    image_id = host.engine.out("create", host.image) and host.engine.json(f"/images/{host.image}/json")["Id"]
    up(host, "pinned", app=with_data(host, image=image_id.removeprefix("sha256:")))
    up(host, "scaled", app=host.service(volumes=["/own"], scale=2))
    up(host, "tunnel", app=with_data(host), guest=host.service(image=image_id, network_mode="service:app"))
    host.engine.cli("stop", "tunnel-guest-1")
    host.publish("2")
    output = host.night()
    assert "its image was not pulled" in uncovered(output)["pinned/app"]
    assert (host.version("scaled"), host.version("tunnel")) == ("2", "1")
    host.engine.cli(*output.partition("Start it with `docker ")[2].partition("`")[0].split())
    host.night()
    assert host.version("tunnel") == "2"


def test_a_successor_gets_the_latest_copy_of_a_file_and_no_dump_that_was_deleted(host: SharedHost) -> None:
    def copy(path: str, content: str) -> None:
        host.write("file", content)
        host.engine.cli("cp", str(host.root / "file"), f"wiki-app-1:{path}")

    up(host, "wiki", app=with_data(host))
    host.engine.cli("stop", "wiki-app-1")
    for path in ("/settings", "/dump", "/later"):
        copy(path, "old")
    host.engine.cli("start", "wiki-app-1")
    copy("/settings", "fixed")
    for version, path in (("2", "/dump"), ("3", "/later")):
        host.engine.cli("exec", "wiki-app-1", "rm", path)
        host.publish(version)
        host.night()
        assert host.version("wiki") == version
        assert host.engine.out("exec", "wiki-app-1", "sh", "-c", f"cat /settings; test ! -e {path}") == "fixed"


def test_a_file_that_was_copied_into_a_mount_is_not_copied_again(host: SharedHost) -> None:
    up(host, "wiki", app=with_data(host))
    host.engine.cli("exec", "wiki-app-1", "ln", "-s", "/data", "/link")
    host.engine.cli("stop", "wiki-app-1")
    for path, content in (("/data/rows", "old"), ("/link/linked", "old"), ("/etc/app", "first"), ("/etc/app", "last")):
        host.write("file", content)
        host.engine.cli("cp", str(host.root / "file"), f"wiki-app-1:{path}")
    host.engine.cli("start", "wiki-app-1")
    host.engine.cli("exec", "wiki-app-1", "sh", "-c", "echo new | tee /data/rows /data/linked /etc/app")
    host.publish("2")
    host.night()
    assert host.version("wiki") == "2"
    seen = host.engine.out("exec", "wiki-app-1", "sh", "-c", "cat /data/rows /data/linked /etc/app; test ! -e /link")
    assert seen.split() == ["new", "new", "last"]


def test_the_timer_does_not_follow_a_link_that_is_made_while_it_stops_a_service(host: SharedHost) -> None:
    host.write("outside/file", "")
    job = host.service(command="touch /cache/written", restart="no", volumes=["./data/cache:/cache"])
    script = f"trap 'rm -r /data/cache; ln -s {host.root}/outside /data/cache; exit' TERM; sleep 1d & wait"
    app = host.service(command=["sh", "-c", script], stop_signal="SIGTERM", volumes=["./data:/data"])
    up(host, "wiki", app=app | {"depends_on": {"job": AWAITED}}, job=job)
    host.publish("2")
    assert "could have made it" in host.night(code=3)
    assert not (host.root / "outside/written").exists()


def test_a_compose_file_that_a_container_has_written_is_never_read(host: SharedHost) -> None:
    up(host, "wiki", app=host.service(volumes=["data:/data", ".:/mnt"], labels={"ishmael.snapshot": "-/mnt"}))
    override = '{"services": {"app": {"privileged": true}}}'
    host.engine.cli("exec", "-i", "wiki-app-1", "tee", "/mnt/compose.override.yaml", data=override)
    host.publish("2")
    host.night()
    assert (host.version("wiki"), host.inspect("wiki")["HostConfig"]["Privileged"]) == ("2", False)


def test_later_versions_of_a_pinned_tag_are_told_once_and_never_deployed(host: SharedHost, tmp_path: Path) -> None:
    for tag in ("1.2.3", "1.4.0", "2.0.1", "2.1.0-rc1"):
        host.publish(tag, tag=tag)
    host.write("wiki/compose.yaml", {"services": {"app": host.service(image=f"{host.image}:1.2.3")}})
    host.deploy("wiki")
    for _ in range(2):
        assert "wiki is up to date, but the images of app are pinned to a fixed version." in host.night()
    news = "In wiki, app is pinned to 1.2.3; 1.4.0 and 2.0.1 are available."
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
