"""A container's settings, as seen inside it: the values that dockerd sets."""

import json
from pathlib import Path

import pytest

from tests.support.engine import Engine

pytestmark = pytest.mark.root


def run(engine: Engine, *arguments: str) -> str:
    return engine.out("run", "--rm", *arguments)


def test_a_read_only_container_can_not_write_its_generated_files(engine: Engine) -> None:
    script = "for f in hosts hostname resolv.conf; do echo x 2>&1 >>/etc/$f; done"
    output = engine.cli("run", "--rm", "--read-only", "busybox", "sh", "-c", script, check=False)
    assert (output.stdout + output.stderr).count("Read-only file system") == 3
    assert run(engine, "busybox", "sh", "-c", f"{script}; tail -n 1 /etc/hosts") == "x"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (("--tmpfs", "/root"), "700"),
        pytest.param(("--tmpfs", "/root:mode=1770"), "1770", marks=pytest.mark.runc_since("1.2")),
        (("--mount", "type=tmpfs,dst=/root"), "700"),
        (("--tmpfs", "/new"), "1777"),
    ],
)
def test_a_tmpfs_has_the_mode_of_the_directory_that_it_covers(
    engine: Engine, arguments: tuple[str, ...], expected: str
) -> None:
    place = "/new" if "/new" in arguments else "/root"
    set_up = engine.out("run", "-d", "busybox", "sh", "-c", "mkdir -p /root; chmod 700 /root")
    engine.cli("wait", set_up)
    engine.cli("commit", set_up, "moded")
    assert run(engine, *arguments, "moded", "stat", "-c", "%a", place) == expected
    engine.cli("rm", set_up)
    engine.cli("rmi", "moded")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "directory"),
    [
        (("-u", "33", "-w", "/new"), "/new"),
        (("-u", "33", "-w", "/closed"), "/closed"),
        (("--read-only", "-w", "/new/below"), "/new/below"),
    ],
)
def test_the_working_directory_is_made_and_entered_as_root(
    engine: Engine, arguments: tuple[str, ...], directory: str
) -> None:
    set_up = engine.out("run", "-d", "busybox", "sh", "-c", "mkdir /closed; chmod 700 /closed")
    engine.cli("wait", set_up)
    engine.cli("commit", set_up, "closed")
    assert run(engine, *arguments, "closed", "pwd") == directory
    engine.cli("rm", set_up)
    engine.cli("rmi", "closed")


def test_the_working_directory_is_there_before_the_start(engine: Engine, tmp_path: Path) -> None:
    (tmp_path / "file").write_text("x")
    container = engine.out("create", "-u", "33", "-w", "/app/src", "busybox", "stat", "-c", "%u %a", "/app/src")
    engine.cli("cp", str(tmp_path / "file"), f"{container}:/app/src/")
    assert engine.out("start", "-a", container) == "0 755"
    engine.cli("rm", container)


def test_a_probe_that_takes_too_long_keeps_its_output(engine: Engine) -> None:
    flags = ("--health-cmd", "echo logs1; sleep 60", "--health-timeout", "200ms", "--health-interval", "100ms")
    container = engine.out("run", "-d", *flags, "busybox", "sleep", "1000")
    health = "{{range .State.Health.Log}}{{.Output}}{{end}}"
    engine.wait_for(lambda: engine.out("inspect", "-f", health, container))
    assert "Health check exceeded timeout (200ms): logs1\n" in engine.cli("inspect", "-f", health, container).stdout
    engine.cli("rm", "-f", container)


@pytest.mark.parametrize(("option", "writable"), [("writable-cgroups=true", True), ("writable-cgroups=0", False)])
def test_cgroups_are_writable_where_asked_for(engine: Engine, option: str, writable: bool) -> None:
    for arguments in ((), ("--privileged",)):
        table = run(engine, *arguments, "--security-opt", option, "busybox", "cat", "/proc/mounts")
        lines = [line.split() for line in table.splitlines()]
        flags = {line[3].split(",")[0] for line in lines if line[2].startswith("cgroup")}
        assert flags == {"rw" if writable else "ro"}
    refused = engine.cli("run", "--rm", "--security-opt", "writable-cgroups=dang", "busybox", check=False)
    assert "writable-cgroups=dang" in refused.stderr


@pytest.mark.parametrize(("version", "below"), [("v1.43", "rw"), ("v1.44", "ro")])
def test_submounts_of_a_read_only_bind_are_writable_only_for_old_api_versions(
    engine: Engine, tmp_path: Path, version: str, below: str
) -> None:
    """Writable for clients before API 1.44, as in that version."""
    body = {"Image": "busybox", "Cmd": ["cat", "/proc/mounts"], "HostConfig": {"Binds": ["/dev:/seen:ro"]}}
    status, answer = engine.request("POST", f"/{version}/containers/create", body)
    assert status == 201, answer
    output = engine.out("start", "-a", container := json.loads(answer)["Id"])
    flags = {line.split()[1]: line.split()[3].split(",")[0] for line in output.splitlines()}
    assert (flags["/seen"], flags["/seen/pts"]) == ("ro", below)
    engine.cli("rm", container)


def test_recursive_read_only_can_be_forced(engine: Engine) -> None:
    option = "type=bind,src=/dev,dst=/seen,readonly,bind-recursive=readonly,bind-propagation=rprivate"
    output = run(engine, "--mount", option, "busybox", "grep", " /seen/pts ", "/proc/mounts")
    assert output.split()[3].startswith("ro")


def test_a_bind_around_the_data_root_follows_the_hosts_mounts(engine: Engine) -> None:
    binds = ("-v", "/:/host", "--mount", f"type=bind,src={engine.data_root}/layers,dst=/l", "-v", "/usr:/u")
    mounts = engine.json(f"/containers/{engine.out('create', *binds, 'busybox')}/json")["Mounts"]
    assert {m["Destination"]: m["Propagation"] for m in mounts} == {"/host": "rslave", "/l": "rslave", "/u": "rprivate"}
    for private in ("--volume=/:/host:rprivate", "--mount=type=bind,src=/,dst=/host,bind-propagation=private"):
        assert "must use either propagation mode" in engine.cli("create", private, "busybox", check=False).stderr


@pytest.mark.parametrize("path", ["./", "/./", "/etc/./"])
def test_a_path_that_ends_in_a_dot_and_a_slash_copies_the_contents(engine: Engine, path: str) -> None:
    _, archive = engine.request("GET", f"/containers/{engine.out('create', 'busybox')}/archive?path={path}")
    assert archive.startswith(b"./\0")


def test_an_image_must_match_every_value_of_a_time_filter(engine: Engine) -> None:
    container = engine.out("create", "busybox")
    ids = [engine.post(f"/commit?container={container}&repo=timed&tag={tag}")["Id"] for tag in "abcde"]
    times = [engine.json(f"/images/{image}/json")["Created"] for image in ids]
    for later in ((f"before={ids[3]}", f"before={ids[4]}"), (f"until={times[3]}", f"until={times[4]}")):
        filters = (f"--filter={condition}" for condition in (f"since={ids[1]}", f"since={ids[0]}", *later))
        assert engine.out("images", "-q", "--no-trunc", *filters) == ids[2]
