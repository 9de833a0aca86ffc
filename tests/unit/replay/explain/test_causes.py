"""`replay why` names the right container, limit and signal when several are possible."""

import pytest

from engine.aggregates.catalog import CONTAINER
from engine.aggregates.container.commands import UpdateContainer
from engine.aggregates.decider import Cause
from engine.aggregates.network.ports import ReservePorts
from engine.aggregates.values.container.config import RestartPolicy, Ulimit
from engine.aggregates.values.container.usage import Usage
from engine.aggregates.values.network.endpoints import PortRequest
from replay.log.state import StateAt
from replay.output import tables
from tests.support.models.incidents import ROOT, Incident
from tests.support.parts.explanations import told


@pytest.mark.parametrize(("address", "protocol"), [("127.0.0.2", "tcp"), ("127.0.0.1", "udp")])
def test_a_port_conflict_is_not_blamed_on_another_address_or_protocol(address: str, protocol: str) -> None:
    incident = Incident()
    for name, host_ip, kind in (("holder", "127.0.0.1", "tcp"), ("bystander", address, protocol)):
        incident.run(name)
        request = PortRequest(host_ip=host_ip, first_port=53, last_port=53, container_port=53, protocol=kind)
        incident.memory.execute(ReservePorts(container_id=incident.ids[name], requests=(request,)))
    incident.create(tcp_port=53)
    incident.start_fails("Bind for 127.0.0.1:53 failed: port is already allocated")
    assert incident.why().verdict.endswith("port 53 of the host is in use by container holder.")


def test_a_lack_of_memory_is_reported_with_the_limit_of_that_time() -> None:
    incident = Incident()
    incident.run(memory=16 << 20)
    incident.short_of_memory()
    incident.limit(512 << 20)
    assert "(its limit was 16 MiB)" in incident.why().verdict


@pytest.mark.parametrize(
    ("options", "difference"),
    [({"image": "nginx:2"}, "image nginx:2 instead of nginx:1"), ({"memory": 1 << 30}, "other settings (memory)")],
)
def test_a_container_that_compose_recreated_is_compared_with_its_predecessor(options: dict, difference: str) -> None:
    incident = Incident()
    incident.create()
    incident.create("a0a0_web", labels={"com.docker.compose.replace": "web"}, **options)
    incident.remove()
    incident.removed()
    incident.rename("a0a0_web", "web")
    incident.start()
    incident.exit(1)
    assert f"root replaced the container: {difference}" in [change.text for change in incident.why().before]


@pytest.mark.parametrize("code", [125, 145, 150])
def test_an_exit_code_of_the_program_is_not_blamed_on_the_engine_or_a_harmless_signal(code: int) -> None:
    incident = Incident()
    incident.run()
    incident.exit(code)
    assert incident.why().verdict == f"web failed at 03:01:10 UTC: its own program ended with exit code {code}."


def test_a_name_that_was_given_back_means_the_container_that_has_it() -> None:
    incident = Incident()
    incident.run("web")
    incident.run("next")
    for old, new in (("web", "previous"), ("next", "web"), ("web", "broken"), ("previous", "web")):
        incident.rename(old, new)
    state = StateAt({CONTAINER.name: CONTAINER}).advance(incident.memory.log)
    web = f"container:{incident.ids['web']}"
    assert state.find("web") == state.find("previous") == web
    assert state.label(web).startswith("container web ")


def test_a_new_restart_policy_is_mentioned() -> None:
    incident = Incident()
    incident.run(policy="always")
    incident.memory.cause = Cause(actor=ROOT, correlation="update")
    policy = RestartPolicy(name="no")
    incident.memory.execute(
        UpdateContainer(container_id=incident.ids["web"], at=incident.now, resources=None, restart_policy=policy)
    )
    incident.exit(1)
    assert [change.text for change in incident.why().before] == ["root set its restart policy to 'no'"]


def test_the_exits_of_unrelated_containers_do_not_hide_that_of_a_neighbour() -> None:
    incident = Incident()
    incident.run("db")
    incident.run()
    incident.exit(1, "db")
    for number in range(25):
        name = f"job{number}"
        incident.create(name, networks=("bridge",))
        incident.start(name)
        incident.exit(0, name)
    incident.exit(3)
    assert [change.text for change in incident.why().before] == ["db, on the same network, ended with exit code 1"]


def test_a_stop_that_is_still_waiting_is_mentioned() -> None:
    incident = Incident()
    incident.run()
    incident.stop(ROOT, timeout_s=3600)
    assert incident.why().verdict == "web is running, but root asked it to stop at 03:01:10 UTC."


def test_ps_at_a_moment_lists_a_container_that_waits_for_its_restart() -> None:
    incident = Incident()
    for name, policy in (("web", "always"), ("job", "no")):
        incident.run(name, policy=policy)
        incident.exit(1, name)
    state = StateAt({CONTAINER.name: CONTAINER}).advance(incident.memory.log)
    assert [row[-1] for row in tables.containers(state, incident.now, all_=False).rows] == ["web"]


@pytest.mark.parametrize(
    ("limit_s", "cause"),
    [(10, "probably by the kernel"), (3600, "A process on the host"), (-1, "A process on the host")],
)
def test_a_kill_at_the_limit_of_cpu_time_is_not_blamed_on_the_host(limit_s: int, cause: str) -> None:
    incident = Incident()
    incident.run(ulimits=(Ulimit(name="cpu", soft=limit_s, hard=limit_s),))
    incident.exit(137, signal=9, usage=Usage(cpu_ns=9 * 10**9))
    assert cause in incident.why().verdict


def test_no_kill_is_reported_if_the_oom_killer_is_disabled() -> None:
    incident = Incident()
    incident.run(memory=16 << 20, oom_kill_disable=True)
    incident.short_of_memory()
    assert "the kernel suspended a process in it for lack of memory" in incident.why().verdict
    incident.stop(ROOT, timeout_s=1)
    incident.short_of_memory(2)
    incident.exit(137, signal=9, oom=True)
    assert incident.why().verdict.startswith("root stopped web")
    assert {change.text for change in incident.why().before} == {
        "the kernel suspended a process in it for lack of memory"
    }
    assert told(incident) == ["The kernel suspended a process in web for lack of memory at 03:01:10 UTC."]


def test_a_failed_start_does_not_hide_the_crashes_of_a_loop() -> None:
    incident = Incident()
    incident.run(policy="always")
    for _ in range(3):
        incident.exit(1)
        incident.restarted_by_policy()
    incident.exit(1)
    incident.start_fails("bind source path does not exist: /srv", by="reactor:restart", transient=True)
    incident.restarted_by_policy()
    assert "restarted 4 times" in incident.why().verdict
    assert "One start had failed." in incident.why().verdict


@pytest.mark.parametrize(("exit_after_s", "is_listed"), [(None, True), (5, True), (0, False), (3600, False)])
def test_a_recent_signal_is_listed_unless_the_verdict_names_it(exit_after_s: int | None, is_listed: bool) -> None:
    incident = Incident()
    incident.run()
    incident.kill(ROOT, signal=1)
    if exit_after_s is not None:
        incident.wait(exit_after_s)
        incident.exit(1)
    assert [change.text for change in incident.why().before] == (["root sent it SIGHUP"] if is_listed else [])
