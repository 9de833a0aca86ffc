"""Forty incidents, recorded in a log with the real rules, and the explanation of `replay why`."""

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from engine.aggregates.container.events import ContainerExited
from replay.output.event_sentences import sentence as event_sentence
from tests.support.models.incidents import CAROL, ROOT, SCRIPT, Incident

MIB = 1 << 20
TABLE: dict[str, tuple[Callable[[Incident], object], str]] = {}


def told(sentence: str) -> Callable[[Callable[[Incident], object]], Callable[[Incident], object]]:
    """Set the expected explanation for what a function does to `web`, which started at 03:00:10 and is 60 seconds
    old."""

    def enter(script: Callable[[Incident], object]) -> Callable[[Incident], object]:
        TABLE[script.__name__] = script, sentence
        return script

    return enter


# -- people ------------------------------------------------------------------------------------------------------------


@told("carol (as root) stopped web at 03:01:10 UTC.")
def stop(incident: Incident) -> None:
    incident.run()
    incident.stop()
    incident.wait(1)
    incident.exit(0)


@told("carol (as root) stopped web at 03:01:10 UTC.")
def stop_of_a_program_that_has_no_handler(incident: Incident) -> None:
    incident.run()
    incident.stop()
    incident.exit(143, signal=15)


@told(
    "carol (as root) stopped web at 03:01:10 UTC. It did not end within 1 second of SIGTERM, so it was killed "
    "(exit code 137)."
)
def stop_that_had_to_be_enforced(incident: Incident) -> None:
    incident.run()
    incident.stop(timeout_s=1)
    incident.wait(1)
    incident.overdue()


@told("carol (as root) stopped web at 03:01:10 UTC. It was given no time to exit, so it was killed (exit code 137).")
def stop_without_patience(incident: Incident) -> None:
    incident.run()
    incident.stop(timeout_s=0)
    incident.overdue()


@told("carol (as root) stopped web at 03:01:10 UTC. Its program ended with exit code 3.")
def stop_with_an_error_on_the_way(incident: Incident) -> None:
    incident.run()
    incident.stop()
    incident.exit(3)


@told("carol (as root) stopped web at 03:01:10 UTC.")
def stop_of_what_would_always_restart(incident: Incident) -> None:
    incident.run(policy="always")
    incident.stop()
    incident.exit(0)


@told("root killed web at 03:01:10 UTC (exit code 137, SIGKILL).")
def kill(incident: Incident) -> None:
    incident.run()
    incident.kill(ROOT)
    incident.exit(137, signal=9)


@told("backup (with python3.11) killed web at 03:01:15 UTC (exit code 137, SIGKILL).")
def kill_while_another_one_waits_for_its_stop(incident: Incident) -> None:
    incident.run()
    incident.stop()
    incident.wait(5)
    incident.kill(SCRIPT)
    incident.exit(137, signal=9)


@told("root sent web SIGHUP at 03:01:10 UTC, and it ended (exit code 129).")
def signal_that_ends_it(incident: Incident) -> None:
    incident.run()
    incident.kill(ROOT, signal=1)
    incident.exit(129, signal=1)


@told("web failed at 03:02:10 UTC: its own program ended with exit code 3.")
def signal_long_before_an_end_of_its_own(incident: Incident) -> None:
    incident.run()
    incident.kill(ROOT, signal=1)
    incident.wait(60)
    incident.exit(3)


@told("carol (as root) restarted web at 03:01:10 UTC. It has been running again since 03:01:12 UTC.")
def restart_without_a_policy(incident: Incident) -> None:
    incident.run()
    incident.restart()
    incident.wait(2)
    incident.exit(0)
    incident.restarted_by_policy()


@told(
    "web has been running since 03:01:10 UTC; carol (as root) restarted it. Before, web finished at "
    "03:01:10 UTC: its program was done (exit code 0)."
)
def restart_of_what_had_ended(incident: Incident) -> None:
    incident.run()
    incident.exit(0)
    incident.restart()
    incident.started()


@told("carol (as root) removed web by force at 03:01:10 UTC while it was running.")
def removal_by_force(incident: Incident) -> None:
    incident.run()
    incident.remove(force=True)
    incident.exit(137, signal=9)
    incident.removed()


@told("web failed at 03:01:10 UTC: its own program ended with exit code 1. carol (as root) removed it at 03:02:10 UTC.")
def removal_after_a_failure(incident: Incident) -> None:
    incident.run()
    incident.exit(1)
    incident.wait(60)
    incident.remove()
    incident.removed()


@told("carol (as root) paused web at 03:01:10 UTC: its processes are frozen.")
def pause(incident: Incident) -> None:
    incident.run()
    incident.pause()


@told("root created web at 03:00:10 UTC; it was never started.")
def creation_alone(incident: Incident) -> None:
    incident.create()


@told("web has been running since 03:00:10 UTC; root started it.")
def nothing_at_all(incident: Incident) -> None:
    incident.run()


# -- the program -------------------------------------------------------------------------------------------------------


@told("web finished at 03:01:10 UTC: its program was done (exit code 0).")
def work_done(incident: Incident) -> None:
    incident.run()
    incident.exit(0)


@told("web finished at 03:01:10 UTC: its program was done (exit code 0).")
def work_done_and_removed_by_itself(incident: Incident) -> None:
    incident.run(rm=True)
    incident.exit(0)
    incident.removed()


@told("web failed at 03:01:10 UTC: its own program ended with exit code 127, command not found.")
def script_with_an_unknown_command(incident: Incident) -> None:
    incident.run()
    incident.exit(127)


@told("web crashed at 03:01:10 UTC: a segmentation fault (SIGSEGV, exit code 139).")
def crash(incident: Incident) -> None:
    incident.run()
    incident.exit(139, signal=11)


@told("web failed at 03:01:10 UTC: a process inside it was killed, and its program ended with exit code 137.")
def killed_child_of_a_shell(incident: Incident) -> None:
    incident.run()
    incident.exit(137, signal=0)


# -- restart policies --------------------------------------------------------------------------------------------------


@told(
    "web failed at 03:01:10 UTC: its own program ended with exit code 1. Its restart policy started it again, and it "
    "has been running since 03:01:10 UTC."
)
def one_restart_by_policy(incident: Incident) -> None:
    incident.run(policy="always")
    incident.exit(1)
    incident.restarted_by_policy()


@told(
    "web failed at 03:01:28 UTC: its own program ended with exit code 1. It was restarted 18 times in 17 seconds, each "
    "time after exit code 1. Its restart policy will start it again."
)
def restart_loop(incident: Incident) -> None:
    incident.run(policy="always")
    for _ in range(18):
        incident.exit(1)
        incident.restarted_by_policy(delay_s=0.5)
        incident.wait(0.5)
    incident.exit(1)


@told(
    "web failed at 03:01:13 UTC: its own program ended with exit code 3. It was restarted 3 times in 2 seconds, each "
    "time after exit code 3. Then its restart policy gave up."
)
def restart_policy_that_gave_up(incident: Incident) -> None:
    incident.run(policy="on-failure", retries=3)
    for _ in range(3):
        incident.exit(3)
        incident.restarted_by_policy(delay_s=0.5)
        incident.wait(0.5)
    incident.exit(3)


@told(
    "carol (as root) stopped web at 03:01:11 UTC while it waited to be started again. Before, web failed at 03:01:10 "
    "UTC: its own program ended with exit code 1."
)
def stop_between_two_restarts(incident: Incident) -> None:
    incident.run(policy="always")
    incident.exit(1)
    incident.wait(1)
    incident.stop()


# -- memory ------------------------------------------------------------------------------------------------------------


@told(
    "web ran out of memory at 03:01:10 UTC: it used all of its limit of 64 MiB, and the kernel killed it "
    "(exit code 137)."
)
def out_of_memory(incident: Incident) -> None:
    incident.run(memory=64 * MIB)
    incident.short_of_memory()
    incident.exit(137, signal=9, oom=True)


@told(
    "The host ran out of memory at 03:01:10 UTC, and the kernel killed web, which has no limit of its own "
    "(exit code 137)."
)
def out_of_memory_on_the_host(incident: Incident) -> None:
    incident.run()
    incident.exit(137, signal=9, oom=True)


@told(
    "web ran out of memory at 03:01:11 UTC: it used all of its limit of 64 MiB. The kernel killed a process in web, "
    "and its program ended with exit code 1."
)
def worker_out_of_memory(incident: Incident) -> None:
    incident.run(memory=64 * MIB)
    incident.short_of_memory()
    incident.wait(1)
    incident.exit(1, oom=True)


@told("web is running, but the kernel killed a process in it for lack of memory (its limit is 64 MiB) at 03:01:10 UTC.")
def worker_out_of_memory_that_is_started_again(incident: Incident) -> None:
    incident.run(memory=64 * MIB)
    incident.short_of_memory(2)


@told("carol (as root) stopped web at 04:01:10 UTC.")
def stop_long_after_a_worker_ran_out_of_memory(incident: Incident) -> None:
    incident.run(memory=64 * MIB)
    incident.short_of_memory()
    incident.wait(3600)
    incident.stop()
    incident.exit(0, oom=True)


# -- signals from outside the engine -----------------------------------------------------------------------------------


@told("A process on the host killed web at 03:01:10 UTC with SIGKILL, outside the engine (exit code 137).")
def kill_from_the_host(incident: Incident) -> None:
    incident.run()
    incident.exit(137, signal=9)


@told("web was killed at 03:01:10 UTC (exit code 137), and not through the engine.")
def kill_in_an_older_log(incident: Incident) -> None:
    incident.run()
    incident.exit(137, signal=None)


@told(
    "web was ended by SIGTERM at 03:01:10 UTC (exit code 143): a process on the host or in the container sent it, not "
    "the engine."
)
def signal_from_elsewhere(incident: Incident) -> None:
    incident.run()
    incident.exit(143, signal=15)


# -- engine and host ---------------------------------------------------------------------------------------------------


@told("The host was last known to be up at 03:12:00 UTC. Then it went down without a shutdown, and web with it.")
def power_cut(incident: Incident) -> None:
    incident.run()
    seen = incident.now + (10 * 60 + 50) * 10**9
    incident.wait(1200)
    incident.engine_starts(boot="boot-2", seen_at=seen)
    incident.exit(255, lost=True, signal=None)


@told(
    "The host was last known to be up at 03:12:00 UTC. Then it went down without a shutdown, and web with it. "
    "Its restart policy started it again, and it has been running since 03:21:10 UTC."
)
def power_cut_and_return(incident: Incident) -> None:
    incident.run(policy="unless-stopped")
    seen = incident.now + (10 * 60 + 50) * 10**9
    incident.wait(1200)
    incident.engine_starts(boot="boot-2", seen_at=seen)
    incident.exit(255, lost=True, signal=None)
    incident.restarted_by_policy()


@told("The host was restarted at 03:01:10 UTC, and web ended with it.")
def reboot_in_order(incident: Incident) -> None:
    incident.run()
    seen = incident.now
    incident.engine_stops()
    incident.wait(60)
    incident.engine_starts(boot="boot-2", seen_at=seen)
    incident.exit(255, lost=True, signal=None)


@told("The engine was stopped at 03:01:10 UTC, and web with it.")
def stop_of_the_engine(incident: Incident) -> None:
    incident.run()
    incident.stop("reactor:shutdown", shutdown=True)
    incident.exit(143, signal=15)
    incident.engine_stops()


@told("`ishmaeld teardown` stopped web at 03:01:10 UTC.")
def teardown_for_a_move_to_another_host(incident: Incident) -> None:
    incident.run()
    incident.stop("reactor:teardown", shutdown=True)
    incident.exit(143, signal=15)
    incident.engine_stops()
    incident.engine_starts(boot="another-host")


@told("The host was shut down at 03:01:10 UTC, and web was stopped with it.")
def shutdown_of_the_host(incident: Incident) -> None:
    incident.run()
    incident.stop("reactor:shutdown", shutdown=True)
    incident.exit(0)
    incident.engine_stops()
    incident.wait(60)
    incident.engine_starts(boot="boot-2", seen_at=incident.now)


@told("web ended at 03:01:10 UTC because the engine's supervisor process had died. Its exit code is not known.")
def loss_of_the_supervisor(incident: Incident) -> None:
    incident.run()
    incident.supervisor_dies()
    incident.exit(255, lost=True, signal=None)


@told("web has been running since 03:00:10 UTC; root started it.")
def crash_of_the_engine_alone(incident: Incident) -> None:
    incident.run()
    incident.engine_starts()


@told(
    "web failed at 03:01:10 UTC: its own program ended with exit code 130, which usually means SIGINT in a program "
    "that it ran."
)
def exit_code_of_a_signal(incident: Incident) -> None:
    incident.run()
    incident.exit(130)


def test_a_crash_during_a_stop_is_a_failure() -> None:
    incident = Incident()
    incident.run()
    incident.stop()
    incident.exit(139, signal=11)
    assert incident.why().failure
    assert "segmentation fault" in incident.why().verdict
    assert "had asked it to stop" in incident.why().verdict


# -- starts that fail --------------------------------------------------------------------------------------------------


@told("web could not be started at 03:00:10 UTC: port 8080 of the host is in use by another container.")
def port_taken(incident: Incident) -> None:
    incident.create()
    incident.start_fails(
        "driver failed programming external connectivity on endpoint web (b1b1): Bind for 0.0.0.0:8080 failed: port is "
        "already allocated"
    )


@told("web could not be started at 03:00:10 UTC: its command 'ngnix' was not found in the container.")
def command_with_a_typing_error(incident: Incident) -> None:
    incident.create()
    incident.start_fails(
        "failed to create task for container: failed to create shim task: OCI runtime create failed: runc create "
        'failed: unable to start container process: exec: "ngnix": executable file not found in $PATH: unknown',
        127,
    )


@told("web could not be started at 03:00:10 UTC: its network shop does not exist any more.")
def network_gone(incident: Incident) -> None:
    incident.create()
    incident.start_fails("network shop not found")


# -- health and networks -----------------------------------------------------------------------------------------------


@told(
    "web is running, but it has been unhealthy since 03:01:10 UTC: 3 health checks in a row failed, the last said "
    "'db is gone'."
)
def unhealthy(incident: Incident) -> None:
    incident.run()
    incident.health(fails=3, said="trying\ndb is gone\n")


@told("web is running, but carol (as root) disconnected it from network shop at 03:01:10 UTC.")
def network_taken_away(incident: Incident) -> None:
    incident.run()
    incident.disconnect()


@told(
    "web is running, but carol (as root) disconnected it from network shop at 03:01:10 UTC; then it has been unhealthy "
    "since 03:01:40 UTC: its health check failed, the last took too long."
)
def network_taken_away_and_unhealthy(incident: Incident) -> None:
    incident.run()
    incident.disconnect()
    incident.wait(30)
    incident.health(fails=1, code=-1)


@pytest.mark.parametrize("name", TABLE)
def test_the_verdict_names_the_person_or_the_cause(name: str) -> None:
    script, sentence = TABLE[name]
    incident = Incident()
    script(incident)
    assert incident.why().verdict == sentence


# -- recent changes ----------------------------------------------------------------------------------------------------


def changes(incident: Incident) -> list[str]:
    return [change.text for change in incident.why().before]


def test_a_lower_limit_explains_a_lack_of_memory() -> None:
    incident = Incident()
    incident.run(memory=512 * MIB)
    incident.limit(64 * MIB)
    incident.wait(30)
    incident.exit(137, signal=9, oom=True)
    assert changes(incident) == ["carol (as root) changed its memory limit to 64 MiB; it was 512 MiB"]
    assert "its limit of 64 MiB" in incident.why().verdict


def test_changes_made_while_the_container_ran_are_mentioned() -> None:
    incident = Incident()
    incident.run()
    incident.wait(3600)
    incident.limit(64 * MIB)
    assert changes(incident) == ["carol (as root) changed its memory limit to 64 MiB"]
    incident.wait(1)
    incident.limit(64 * MIB)
    assert changes(incident)[-1] == "carol (as root) changed its limits"


def test_an_update_that_failed_is_not_reported_as_a_change() -> None:
    incident = Incident()
    incident.run(egress="example.com:80")
    incident.fail_update(memory=32 * MIB)
    incident.wait(1)
    incident.limit(64 * MIB)
    incident.wait(1)
    incident.fail_update(egress="none")
    assert changes(incident) == [
        "carol (as root) tried to change its limits, which failed",
        "carol (as root) changed its memory limit to 64 MiB",
        "carol (as root) tried to change its egress list, which failed",
    ]


def test_a_recorded_egress_list_is_not_shown_as_current_after_another_was_set() -> None:
    incident = Incident()
    incident.run(egress="record")
    incident.reach("example.com:80")
    assert dict(incident.why().facts)["its list"] == "egress=example.com:80"
    incident.set_egress("none")
    facts = dict(incident.why().facts)
    assert (facts.get("its list"), facts["learned list"]) == (None, "egress=example.com:80")


def test_the_exit_of_a_neighbour_and_execs_by_users_are_mentioned() -> None:
    incident = Incident()
    incident.run("db")
    incident.run("elsewhere", networks=("bridge",))
    incident.run()
    incident.exit(1, "elsewhere")
    incident.exit(1, "db")
    incident.wait(1)
    incident.exec("kill")
    incident.exit(143, signal=15)
    assert changes(incident) == ["db, on the same network, ended with exit code 1", "carol (as root) ran 'kill' in it"]


@pytest.mark.parametrize("verb", ["stopped", "killed", "removed"])
def test_a_neighbour_that_is_being_ended_is_mentioned_before_it_has_exited(verb: str) -> None:
    incident = Incident()
    incident.run("db")
    incident.run()
    if verb == "removed":
        incident.remove(name="db", force=True)
    else:
        (incident.stop if verb == "stopped" else incident.kill)(name="db")
    incident.exit(3)
    assert changes(incident) == [f"carol (as root) {verb} db, on the same network"]


def test_an_image_change_since_the_last_container_of_that_name_is_mentioned() -> None:
    incident = Incident()
    incident.run()
    incident.remove(force=True)
    incident.exit(137, signal=9)
    incident.removed()
    incident.run(by=CAROL, image="nginx:2")
    incident.exit(1)
    assert changes(incident) == ["carol (as root) replaced the container: image nginx:2 instead of nginx:1"]


def test_an_exit_is_reported_with_the_time_of_its_event_in_the_log() -> None:
    """The process ended 56 milliseconds before its end was recorded, in the second before."""
    incident = Incident()
    incident.run()
    incident.exit(1)
    end = incident.memory.log[-1]
    while not isinstance(end.event, ContainerExited):
        end = incident.memory.log[end.position - 2]
    early = replace(end, event=replace(end.event, at=end.time_ns - 56_000_000))
    incident.memory.log[end.position - 1] = early
    assert incident.why().verdict.startswith("web failed at 03:01:10 UTC")
    incident.memory.log[end.position - 1] = replace(end, event=replace(end.event, at=end.time_ns - 30 * 10**9))
    assert incident.why().verdict.startswith("web failed at 03:00:40 UTC"), "no engine ran when it ended"


def test_a_containers_name_hides_no_change() -> None:
    incident = Incident()
    incident.run("memory-cache", memory=64 * MIB)
    incident.short_of_memory(name="memory-cache")
    incident.wait(60)
    incident.exit(1, name="memory-cache")
    changes = [change.text for change in incident.why("memory-cache").before]
    assert "the kernel killed a process in it for lack of memory" in changes


def test_an_import_is_not_described_as_a_renaming() -> None:
    incident = Incident()
    temporary = "importing-" + "d0" * 32
    incident.create(temporary)
    incident.rename(temporary, "shop")
    incident.rename("shop", "web")
    incident.start()
    assert sorted(changes(incident)) == ["root imported it from Docker", "root renamed it from shop"]
    facts = dict(incident.why().facts)
    assert facts["imported"] == "from Docker, where its id was d0d0d0d0d0d0"
    assert facts["name"] == "web, before that shop"


@pytest.mark.parametrize("runs_again", [False, True])
def test_a_neighbour_that_was_disconnected_is_mentioned(runs_again: bool) -> None:
    incident = Incident()
    incident.run("db")
    incident.run("elsewhere", networks=("bridge",))
    incident.run()
    incident.disconnect(name="db")
    incident.disconnect(name="elsewhere", from_="bridge")
    if runs_again:
        incident.restart(ROOT)
        incident.exit(0)
        incident.restarted_by_policy()
    else:
        incident.exit(3)
    assert changes(incident) == ["carol (as root) disconnected db from network shop"]


def test_changes_of_networks_are_described_with_who_asked_for_them() -> None:
    incident = Incident()
    incident.run(networks=("bridge",))
    incident.connect()
    assert changes(incident) == ["carol (as root) connected it to network shop"]
    incident.disconnect()
    assert [event_sentence(recorded) for recorded in incident.memory.log[-4:]] == [
        "asked to connect to network shop",
        "connected to network b1b1b1b1b1b1",
        "asked to disconnect from network b1b1b1b1b1b1",
        "disconnected from network b1b1b1b1b1b1",
    ]
