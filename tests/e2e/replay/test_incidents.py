"""All causes of a container's state, produced with a real engine, and the output of `replay why`.

An incident is a function that produces it for the container `web`, with the expected sentence.
tests/unit/replay/test_incidents.py has those that cannot be produced on a test machine (a host without memory, an hour
between two events).
"""

import json
import os
import re
import signal
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.engine import Engine
from tests.support.servers.registry import tool

pytestmark = pytest.mark.root

WHEN = r"at \d\d:\d\d:\d\d [A-Z]+"
SINCE = r"since \d\d:\d\d:\d\d [A-Z]+"
WHO = r"(root|\S+ \(as root\))"
PATIENT = "trap 'exit {code}' TERM; echo ready; while :; do sleep 0.05; done"
OWN_CODE = "its own program ended with exit code"
POLICY = "Its restart policy started it again, and it has been running"

Script = Callable[[Engine], object]
TABLE: dict[str, tuple[Script, str]] = {}


def told(sentence: str) -> Callable[[Script], Script]:
    """Set the expected sentence, as a regular expression."""

    def enter(script: Script) -> Script:
        TABLE[script.__name__] = script, sentence
        return script

    return enter


def run(engine: Engine, command: str, *options: str, check: bool = True) -> None:
    """`docker run -d` with a shell command. If the command prints `ready`, wait for it."""
    engine.cli("run", "-d", "--name", "web", *options, "busybox", "sh", "-c", command, check=check)
    if "echo ready" in command:
        engine.wait_for(lambda: "ready" in engine.out("logs", "web"))


def sleeper(engine: Engine, *options: str) -> None:
    engine.cli("run", "-d", "--name", "web", *options, "busybox", "sleep", "1000")


def state(engine: Engine, template: str = "{{.State.Status}}") -> str:
    return engine.out("inspect", "-f", template, "web")


def until(engine: Engine, expected: str, template: str = "{{.State.Status}}") -> None:
    engine.wait_for(lambda: state(engine, template) == expected, timeout_s=60)


def pid(engine: Engine) -> int:
    return int(state(engine, "{{.State.Pid}}"))


# -- people ------------------------------------------------------------------------------------------------------------


@told(rf"{WHO} stopped web {WHEN}\.")
def stop(engine: Engine) -> None:
    run(engine, PATIENT.format(code=0))
    engine.cli("stop", "web")


@told(rf"{WHO} stopped web {WHEN}\. Its program ended with exit code 3\.")
def stop_with_an_error_on_the_way(engine: Engine) -> None:
    run(engine, PATIENT.format(code=3))
    engine.cli("stop", "web")


@told(rf"{WHO} stopped web {WHEN}\. It did not end within 1 second of SIGTERM, so it was killed \(exit code 137\)\.")
def stop_that_had_to_be_enforced(engine: Engine) -> None:
    sleeper(engine)
    engine.cli("stop", "-t", "1", "web")


@told(rf"{WHO} stopped web {WHEN}\.")
def stop_of_what_would_always_restart(engine: Engine) -> None:
    run(engine, PATIENT.format(code=0), "--restart", "always")
    engine.cli("stop", "web")


@told(rf"{WHO} stopped web {WHEN} while it waited to be started again\. Before, web failed {WHEN}: {OWN_CODE} 1\. .*")
def stop_between_two_restarts(engine: Engine) -> None:
    run(engine, "exit 1", "--restart", "always")
    engine.wait_for(lambda: int(state(engine, "{{.RestartCount}}")) >= 5)  # The next pause is over three seconds.
    until(engine, "restarting")
    engine.cli("stop", "web")


@told(rf"{WHO} killed web {WHEN} \(exit code 137, SIGKILL\)\.")
def kill(engine: Engine) -> None:
    sleeper(engine)
    engine.cli("kill", "web")


@told(rf"{WHO} sent web SIGHUP {WHEN}, and it ended \(exit code 129\)\.")
def signal_that_ends_it(engine: Engine) -> None:
    run(engine, "trap 'exit 129' HUP; echo ready; while :; do sleep 0.05; done")
    engine.cli("kill", "-s", "HUP", "web")


@told(rf"web failed {WHEN}: its own program ended with exit code 4\. {WHO} had sent it SIGHUP {WHEN}\.")
def error_after_a_signal_to_reload(engine: Engine) -> None:
    run(engine, "trap 'exit 4' HUP; echo ready; while :; do sleep 0.05; done")
    engine.cli("kill", "-s", "HUP", "web")


@told(rf"{WHO} restarted web {WHEN}\. It has been running again {SINCE}\.")
def restart_without_a_policy(engine: Engine) -> None:
    run(engine, PATIENT.format(code=0))
    engine.cli("restart", "web")


@told(rf"web has been running {SINCE}; {WHO} restarted it\. Before, web .*")
def restart_of_what_had_ended(engine: Engine) -> None:
    run(engine, "[ -e /once ] && exec sleep 1000; touch /once")
    until(engine, "exited")
    engine.cli("restart", "web")


@told(rf"{WHO} removed web by force {WHEN} while it was running\.")
def removal_by_force(engine: Engine) -> None:
    sleeper(engine)
    engine.cli("rm", "-f", "web")


@told(rf"web failed {WHEN}: {OWN_CODE} 1\. {WHO} removed it {WHEN}\.")
def removal_after_a_failure(engine: Engine) -> None:
    run(engine, "exit 1")
    until(engine, "exited")
    engine.cli("rm", "web")


@told(rf"{WHO} paused web {WHEN}: its processes are frozen\.")
def pause(engine: Engine) -> None:
    sleeper(engine)
    engine.cli("pause", "web")


@told(rf"{WHO} created web {WHEN}; it was never started\.")
def creation_alone(engine: Engine) -> None:
    engine.cli("create", "--name", "web", "busybox")


@told(rf"web has been running {SINCE}; {WHO} started it\.")
def nothing_at_all(engine: Engine) -> None:
    sleeper(engine)


@told(rf"web has been running {SINCE}; {WHO} started it\. Before, {WHO} stopped web {WHEN}\.")
def stop_and_start(engine: Engine) -> None:
    stop(engine)
    engine.cli("start", "web")


# -- the program -------------------------------------------------------------------------------------------------------


@told(rf"web finished {WHEN}: its program was done \(exit code 0\)\.")
def work_done(engine: Engine) -> None:
    run(engine, "echo done")


@told(rf"web finished {WHEN}: its program was done \(exit code 0\)\.")
def work_done_and_removed_by_itself(engine: Engine) -> None:
    run(engine, "echo done", "--rm")


@told(rf"web failed {WHEN}: {OWN_CODE} 2\.")
def failure(engine: Engine) -> None:
    run(engine, "echo no configuration; exit 2")


@told(rf"web failed {WHEN}: {OWN_CODE} 127, command not found\.")
def script_with_an_unknown_command(engine: Engine) -> None:
    run(engine, "serve --all")


@told(rf"web crashed {WHEN}: a segmentation fault \(SIGSEGV, exit code 139\)\.")
def crash(engine: Engine) -> None:
    run(engine, "ulimit -s 256; again() { again; }; again")


@told(rf"web crashed {WHEN}: a segmentation fault \(SIGSEGV, exit code 139\)\.")
def crash_below_an_init(engine: Engine) -> None:
    run(engine, "kill -SEGV $$", "--init")


@told(rf"web failed {WHEN}: a process inside it was killed, and its program ended with exit code 137\.")
def killed_child_of_a_shell(engine: Engine) -> None:
    run(engine, "sleep 1000 & kill -9 $!; wait $!; exit $?")


# -- restart policies --------------------------------------------------------------------------------------------------


@told(rf"web failed {WHEN}: {OWN_CODE} 1\. {POLICY} {SINCE}\.")
def one_restart_by_policy(engine: Engine) -> None:
    run(engine, "[ -e /once ] && exec sleep 1000; touch /once; exit 1", "--restart", "always")
    until(engine, "running 1", "{{.State.Status}} {{.RestartCount}}")


@told(
    rf"web failed {WHEN}: {OWN_CODE} 1\. It was restarted \d+ times in .+, each time after exit code 1\. "
    r"Its restart policy will start it again\."
)
def restart_loop(engine: Engine) -> None:
    run(engine, "exit 1", "--restart", "always")
    engine.wait_for(lambda: int(state(engine, "{{.RestartCount}}")) >= 4)
    until(engine, "restarting")


@told(
    rf"web failed {WHEN}: {OWN_CODE} 3\. It was restarted 2 times in .+, each time after exit code 3\. "
    r"Then its restart policy gave up\."
)
def restart_policy_that_gave_up(engine: Engine) -> None:
    run(engine, "exit 3", "--restart", "on-failure:2")
    until(engine, "exited 2", "{{.State.Status}} {{.RestartCount}}")


# -- memory ------------------------------------------------------------------------------------------------------------

SMALL = ("-m", "16m", "--memory-swap", "16m")
GREEDY = "dd if=/dev/zero of=/dev/null bs=200M count=1"


@told(
    rf"web ran out of memory {WHEN}: it used all of its limit of 16 MiB, and the kernel killed it \(exit code 137\)\."
)
def out_of_memory(engine: Engine) -> None:
    run(engine, f"exec {GREEDY}", *SMALL)


@told(
    rf"web ran out of memory {WHEN}: it used all of its limit of 16 MiB\. The kernel killed a process in web, and its "
    r"program ended with exit code 1\."
)
def worker_out_of_memory(engine: Engine) -> None:
    run(engine, f"{GREEDY}; exit 1", *SMALL)


@told(rf"web is running, but the kernel killed a process in it for lack of memory \(its limit is 16 MiB\) {WHEN}\.")
def worker_out_of_memory_that_is_not_missed(engine: Engine) -> None:
    run(engine, f"{GREEDY}; echo ready; sleep 1000", *SMALL)


@told(rf"{WHO} stopped web {WHEN}\.")
def stop_after_a_worker_ran_out_of_memory(engine: Engine) -> None:
    run(engine, f"{GREEDY}; {PATIENT.format(code=0)}", *SMALL)
    engine.cli("stop", "web")


# -- signals from outside the engine -----------------------------------------------------------------------------------


@told(rf"A process on the host killed web {WHEN} with SIGKILL, outside the engine \(exit code 137\)\.")
def kill_from_the_host(engine: Engine) -> None:
    sleeper(engine)
    os.kill(pid(engine), signal.SIGKILL)


@told(
    rf"web was ended by SIGTERM {WHEN} \(exit code 143\): a process on the host or in the container sent it, not the "
    r"engine\."
)
def signal_from_elsewhere(engine: Engine) -> None:
    run(engine, "echo ready; exec sleep 1000", "--init")
    os.kill(pid(engine), signal.SIGTERM)


# -- engine and host ---------------------------------------------------------------------------------------------------


def take_containers_along(engine: Engine) -> None:
    engine.stop()
    engine.flags = ("--live-restore=false",)
    engine.start()


@told(rf"The engine was stopped {WHEN}, and web with it\.")
def stop_of_the_engine(engine: Engine) -> None:
    take_containers_along(engine)
    run(engine, PATIENT.format(code=0))
    engine.restart()


@told(rf"The host was shut down {WHEN}, and web was stopped with it\.")
def shutdown_of_the_host(engine: Engine) -> None:
    take_containers_along(engine)
    run(engine, PATIENT.format(code=0))
    engine.stop()
    reboot(engine)


WENT_DOWN = rf"The host was last known to be up {WHEN}\. Then it went down without a shutdown"


def power_cut(engine: Engine) -> None:
    """Simulate a power failure: no process is left, and the next engine finds another boot."""
    engine.kill()
    engine.end_supervisor()
    reboot(engine)


def reboot(engine: Engine) -> None:
    boots = engine.root / "boot-id"
    boots.write_text(f"{time.monotonic_ns():032x}\n")
    engine.covers["/proc/sys/kernel/random/boot_id"] = boots
    engine.start()


@told(rf"{WENT_DOWN}, and web with it\.")
def loss_of_power(engine: Engine) -> None:
    sleeper(engine)
    power_cut(engine)


@told(rf"{WENT_DOWN}, and web with it\. {POLICY} {SINCE}\.")
def loss_of_power_and_return(engine: Engine) -> None:
    sleeper(engine, "--restart", "unless-stopped")
    power_cut(engine)
    until(engine, "running")


@told(rf"The host was restarted {WHEN}, and web ended with it\.")
def reboot_in_order(engine: Engine) -> None:
    sleeper(engine)
    engine.stop()
    engine.end_supervisor()
    reboot(engine)


@told(rf"web ended {WHEN} because the engine's supervisor process had died\. Its exit code is not known\.")
def loss_of_the_supervisor(engine: Engine) -> None:
    sleeper(engine)
    engine.end_supervisor()


@told(rf"web has been running {SINCE}; {WHO} started it\.")
def crash_of_the_engine_alone(engine: Engine) -> None:
    sleeper(engine)
    engine.kill()
    engine.start()


# -- starts that fail --------------------------------------------------------------------------------------------------


@told(rf"web could not be started {WHEN}: port 8080 of the host is in use by container first\.")
def port_taken(engine: Engine) -> None:
    engine.cli("run", "-d", "--name", "first", "-p", "8080:80", "busybox", "sleep", "1000")
    run(engine, "exit", "-p", "8080:80", check=False)


@told(rf"web could not be started {WHEN}: port 8080 .* by a program outside the engine, httpd \(pid \d+\)\.")
def port_taken_by_another_program(engine: Engine) -> None:
    engine.cli("run", "-d", "--network", "host", "busybox", "httpd", "-f", "-p", "8080")
    engine.wait_for(lambda: ":8080" in engine.in_namespace("ss", "-ltn").stdout)
    run(engine, "exit", "-p", "8080:80", check=False)


@told(rf"web could not be started {WHEN}: its command 'ngnix' was not found in the container\.")
def command_with_a_typing_error(engine: Engine) -> None:
    engine.cli("run", "-d", "--name", "web", "busybox", "ngnix", check=False)


@told(rf"web could not be started {WHEN}: its command '/etc' cannot be executed\.")
def command_that_is_no_program(engine: Engine) -> None:
    engine.cli("run", "-d", "--name", "web", "busybox", "/etc", check=False)


@told(rf"web could not be started {WHEN}: its network shop does not exist any more\.")
def network_gone(engine: Engine) -> None:
    engine.cli("network", "create", "shop")
    engine.cli("create", "--name", "web", "--network", "shop", "busybox")
    engine.cli("network", "rm", "shop")
    engine.cli("start", "web", check=False)


@told(rf"web could not be started {WHEN}: /\S+/pages, which it mounts, is not on the host\.")
def folder_gone(engine: Engine) -> None:
    pages = engine.root / "pages"
    pages.mkdir()
    engine.cli("create", "--name", "web", "--mount", f"type=bind,src={pages},dst=/pages", "busybox")
    pages.rmdir()
    engine.cli("start", "web", check=False)


@told(rf"web could not be started {WHEN}: its image has no user carol\.")
def user_unknown(engine: Engine) -> None:
    run(engine, "exit", "-u", "carol", check=False)


@told(rf"web could not be started {WHEN}: another container has the address that it asks for\.")
def address_taken(engine: Engine) -> None:
    engine.cli("network", "create", "--subnet", "10.99.0.0/24", "shop")
    place = ("--network", "shop", "--ip", "10.99.0.9")
    engine.cli("run", "-d", "--name", "first", *place, "busybox", "sleep", "1000")
    run(engine, "exit", *place, check=False)


@told(rf"web could not be started {WHEN}: it uses the network of container first, which is not running\.")
def network_of_a_container_that_has_ended(engine: Engine) -> None:
    engine.cli("run", "-d", "--name", "first", "busybox", "sleep", "1000")
    engine.cli("create", "--name", "web", "--network", "container:first", "busybox")
    engine.cli("kill", "first")
    engine.cli("start", "web", check=False)


# -- health and networks -----------------------------------------------------------------------------------------------


@told(
    rf"web is running, but it has been unhealthy {SINCE}: (at least )?\d+ health checks in a row failed, "
    r"the last (recorded one )?said 'db is gone'\."
)
def unhealthy(engine: Engine) -> None:
    sleeper(engine, "--health-cmd", "echo db is gone; exit 1", "--health-interval", "50ms", "--health-retries", "2")
    until(engine, "unhealthy", "{{.State.Health.Status}}")


@told(rf"web is running, but {WHO} disconnected it from network shop {WHEN}\.")
def network_taken_away(engine: Engine) -> None:
    engine.cli("network", "create", "shop")
    sleeper(engine, "--network", "shop")
    engine.cli("network", "disconnect", "shop", "web")


@pytest.mark.slow
@pytest.mark.parametrize("name", TABLE)
def test_the_verdict_names_the_person_or_the_cause(engine: Engine, name: str) -> None:
    script, sentence = TABLE[name]
    script(engine)
    answer = ""

    def explained() -> bool:
        nonlocal answer
        answer = json.loads(engine.replay("why", "web", "--json").stdout)["verdict"]
        return re.fullmatch(sentence, answer) is not None

    try:
        engine.wait_for(explained)
    except AssertionError:
        raise AssertionError(answer) from None
    if engine.flags:
        engine.flags = ()
        engine.restart()


@pytest.mark.slow
def test_a_missing_container_leads_to_the_script_that_removed_it(engine: Engine, tmp_path: Path) -> None:
    sleeper(engine)
    script = tmp_path / "cleanup.sh"
    script.write_text(f"#!/usr/bin/env bash\necho web | xargs {tool('docker')} rm -f\nexit\n")
    script.chmod(0o755)
    subprocess.run([script], env=engine.environment, check=True)
    assert "removed web by force" in engine.replay("why").stdout
    assert re.search(r"asked by +\S+docker \(pid \d+\), run by cleanup.sh", engine.replay("why", "web").stdout)
    assert "sent SIGKILL, to remove it by force" in engine.replay("log", "web").stdout
    sleeper(engine)
    assert "removed web by force" not in engine.replay("why").stdout


@pytest.mark.slow
def test_a_refused_run_is_explained_until_it_succeeds(engine: Engine) -> None:
    engine.cli("network", "create", "shop")
    for _ in range(2):
        engine.cli("run", "--name", "shop", "-m", "1m", "busybox", check=False)
    sentence = rf"{WHO} could not create shop {WHEN}: Minimum memory limit allowed is 6MB\. That happened 2 times"
    assert re.match(sentence, engine.replay("why", "shop").stdout)
    assert re.search(sentence, engine.replay("why").stdout)
    engine.cli("create", "--name", "shop", "busybox")
    assert "could not create shop" not in engine.replay("why").stdout
    engine.cli("create", "--name", "shop", "busybox", check=False)
    assert re.search(r"refused .* container [0-9a-f]{12} has that name", engine.replay("why", "shop").stdout)


def test_a_run_of_an_image_that_cannot_be_pulled_is_explained(engine: Engine) -> None:
    engine.cli("run", "--name", "typo", "127.0.0.1:1/shpo", check=False)
    assert "shpo is not on the host, and its pull failed: " in engine.replay("why", "typo").stdout


@pytest.mark.slow
def test_refusals_hold_no_secrets_and_cannot_fill_the_log(engine: Engine) -> None:
    body = {"Image": "busybox", "Env": ["KEY=open-sesame"], "StopSignal": "open-sesame"}
    for _ in range(300):
        status, answer = engine.request("POST", "/containers/create", body)
        assert (status, b"open-sesame" in answer) == (400, True)
    recorded = engine.replay("log", "--json", "--name", "refusal.*").stdout
    assert "xxxxx" in recorded
    assert "open-sesame" not in recorded
    assert len(recorded.splitlines()) < 200


@pytest.mark.slow
def test_a_lack_of_memory_around_a_container_is_not_blamed_on_its_limit(engine: Engine) -> None:
    parent = Path("/sys/fs/cgroup/memory/docker")
    sleeper(engine, "-m", "1g")
    group = parent / state(engine, "{{.Id}}")
    if not group.exists():
        pytest.skip("needs cgroup v1")
    (group / "memory.limit_in_bytes").write_text("16M")  # behind the engine's back, as a full host would
    engine.cli("exec", "web", "sh", "-c", "ulimit -t 30; exec tail /dev/zero", check=False)
    os.kill(pid(engine), signal.SIGKILL)
    until(engine, "exited")
    assert re.search(r"which had used [\d.]+ MiB of its limit of 1 GiB", engine.replay("why", "web").stdout)
