"""Requests of the API have the same responses, documents and events as with dockerd."""

from collections.abc import Iterator

import pytest

from tests.support.engine import Daemon
from tests.twin.api import ApiMachine
from tests.twin.hosts import ROUTES
from tests.twin.machine import explore, trial
from tests.twin.observations import PROBE_INTERVAL_NS, response
from tests.twin.requests import FAILS, MOUNTS, ON_CONTAINER, TRAPS
from tests.twin.twins import CURRENT_VERSION, Twins, running_registries

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.usefixtures("registries")]


@pytest.fixture(scope="module")
def registries(twins: Twins) -> Iterator[None]:
    with running_registries(twins):
        yield


@pytest.fixture
def machine(twins: Twins) -> Iterator[ApiMachine]:
    machine = ApiMachine(twins)
    yield machine
    assert not machine.has_diverged, "a part of the history was not compared"


def test_the_life_of_a_container(machine: ApiMachine) -> None:
    machine.create_network("na", {})
    machine.create("xa", {"Cmd": TRAPS, "HostConfig": {"NetworkMode": "na", "Binds": ["va:/v"]}})
    machine.start("xa")
    machine.exec("xa", {"Cmd": FAILS})
    machine.update("xa", {})
    machine.pause("xa")
    machine.unpause("xa")
    machine.stop("xa")
    machine.wait("xa")
    machine.disconnect("na", "xa", force=False)
    machine.remove("xa", force=False, volumes=True)


def test_a_container_without_a_network_has_no_ports(machine: ApiMachine) -> None:
    tmpfs = {"Type": "tmpfs", "Target": "/t"}
    machine.create("xa", {"ExposedPorts": {"80/tcp": {}}, "HostConfig": {"NetworkMode": "none", "Mounts": [tmpfs]}})
    machine.start("xa")
    machine.select(("containers", {"expose": ["80"]}))


def test_a_container_in_the_host_network_can_be_disconnected_only_while_it_is_stopped(machine: ApiMachine) -> None:
    machine.create("xa", {"HostConfig": {"NetworkMode": "host"}})
    machine.disconnect("host", "xa", force=True)
    machine.connect("host", "xa", {})
    machine.connect("host", "xa", {})
    machine.disconnect("host", "xa", force=False)
    machine.start("xa")
    if machine.twins.peer_version >= CURRENT_VERSION:  # Older versions have other messages.
        machine.connect("host", "xa", {})
        machine.connect("host", "xa", {})
        machine.disconnect("host", "xa", force=True)
        machine.create("xb", {})
        machine.connect("host", "xb", {})


def test_a_network_is_selected_by_a_part_of_its_id(machine: ApiMachine) -> None:
    def select(daemon: Daemon) -> list[str]:
        middle = daemon.json("/networks/na")["Id"][20:40]
        return [
            daemon.out("network", "ls", f"--filter=id={value}", "--format={{.Name}}")
            for value in (middle, f"^{middle}", f"{middle}.+")
        ]

    machine.create_network("na", {})
    machine.twins.same("list_networks", select)


def test_a_fixed_address(machine: ApiMachine) -> None:
    machine.create_network("na", {})
    machine.create_network("nb", {})
    machine.create("xa", {"HostConfig": {"NetworkMode": "na"}})
    machine.start("xa")
    machine.connect("nb", "xa", {"IPAMConfig": {"IPv4Address": "10.77.1.100"}})


def test_requests_for_missing_objects(machine: ApiMachine) -> None:
    machine.create_network("na", {})
    machine.disconnect("na", "xa", force=True)
    machine.exec("xa", {"Cmd": []})
    machine.prune(("volumes", {}))


def test_the_output_and_the_processes_of_a_container(machine: ApiMachine) -> None:
    machine.run_attached(("stdin", "stdout"), is_removed=False)
    machine.run_attached(("stdout",), is_removed=False)
    machine.attach("xc", stdout=True, stderr=False)
    machine.stats("xc")
    machine.create("xa", {"HostConfig": {"PidsLimit": 100}})
    machine.start("xa")
    machine.top("xa", None)
    machine.stats("xa")


def test_a_push_and_a_pull(machine: ApiMachine) -> None:
    machine.pull("latest")
    machine.push("busybox", "latest", is_kept=False)
    machine.pull("latest")
    machine.pull("latest")


def test_an_archive_that_leaves_out_layers(machine: ApiMachine) -> None:
    machine.load("ia", left_out=2)
    machine.load("ia", left_out=1)
    machine.create("xa", {"Image": "ia"})
    machine.copy_out("xa", "GET", "/copied/file")
    machine.push("ia", "latest", is_kept=True)


def test_a_committed_image(machine: ApiMachine) -> None:
    machine.create("xa", {})
    machine.commit("xa", "ia", None)
    machine.inspect_image("ia", "history")
    machine.inspect_image("ia", "json")


def test_a_repeated_tag_has_an_event(machine: ApiMachine) -> None:
    machine.tag("busybox", "ia")
    machine.tag("busybox", "ia")


def test_the_messages_of_common_mistakes(machine: ApiMachine) -> None:
    machine.kill("xa", None)
    machine.rename("xa", "")
    machine.logs("xa", {})
    machine.create("xa", {"HostConfig": {"NetworkMode": "na"}})
    machine.create("xb", {})
    machine.kill("xa", "NOSUCH")
    machine.rename("xa", "xb")
    machine.rename("xa", "a b")
    machine.start("xa")
    machine.wait("xa")
    machine.start("xb")
    machine.disconnect("none", "xb", force=False)


def test_an_update_is_checked_before_its_container_is_looked_up(machine: ApiMachine) -> None:
    machine.update("xa", {"Memory": 1024})


@pytest.mark.parametrize(
    ("limits", "update"),
    [
        ({}, {"MemorySwap": 256 << 20}),
        ({"Memory": 64 << 20}, {"MemorySwap": 16 << 20}),
        ({"Memory": 32 << 20}, {"MemoryReservation": 48 << 20}),
    ],
)
def test_a_start_is_refused_until_the_updated_limits_fit_together(
    machine: ApiMachine, limits: dict[str, int], update: dict[str, int]
) -> None:
    machine.create("xa", {"HostConfig": limits})
    machine.update("xa", update)
    machine.start("xa")
    machine.update("xa", {"Memory": 128 << 20, "MemorySwap": 256 << 20})
    machine.start("xa")


def test_prunes_of_objects_whose_files_undo_keeps(machine: ApiMachine) -> None:
    if machine.twins.peer_version < CURRENT_VERSION:
        pytest.skip("these prunes need a current dockerd on PATH")
    machine.use_version("1.41")  # Its prune also removes named volumes.
    machine.create("xa", {"HostConfig": {"Binds": ["va:/v"]}})
    for path in ("/tmp", "/v"):
        machine.copy_in("xa", path, as_user=False)
    machine.commit("xa", "ia", "LABEL k=v")
    machine.prune(("containers", {}))
    machine.prune(("volumes", {}))
    machine.prune(("images", {"dangling": ["false"], "label": ["k"]}))


def test_a_refused_attach_is_answered_in_text(machine: ApiMachine) -> None:
    machine.attach("xa", stdout=True, stderr=True)


def test_a_tag_that_moves_has_no_untag_event(machine: ApiMachine) -> None:
    machine.tag("busybox", "ia")
    machine.create("xa", {})
    machine.commit("xa", "ia", None)


def test_an_exec_ends_with_the_run_of_its_container(machine: ApiMachine) -> None:
    def start_after_restart(daemon: Daemon) -> object:
        created = response(daemon, "POST", "/containers/xa/exec", {"Cmd": ["true"]})["body"]
        daemon.post("/containers/xa/restart")
        return response(daemon, "POST", f"/exec/{created['Id']}/start", {"Detach": True})

    machine.create("xa", {})
    machine.start("xa")
    machine.twins.same("exec_start", start_after_restart)


def test_the_messages_of_invalid_parameters(machine: ApiMachine) -> None:
    machine.create("xa", {})
    machine.logs("xa", {"stdout": True, "since": "x"})
    machine.copy_out("xa", "GET", "/etc/passwd/")
    machine.select(("networks", {"type": ["x"]}))
    machine.prune(("containers", {"until": ["x"]}))
    machine.prune(("volumes", {"all": ["x"], "nosuch": ["1"]}))


def test_a_malformed_bind(machine: ApiMachine) -> None:
    for bind in ("relative", "va:relative", "va:/", "va:/v:odd", "a:b:c:d", "/tmp:/v:nocopy"):
        machine.create("xa", {"HostConfig": {"Binds": [bind]}})


@pytest.mark.parametrize(("detach", "tty"), [(False, False), (False, True), (True, False), (True, True)])
def test_the_errors_and_events_of_an_exec_that_cannot_start(machine: ApiMachine, detach: bool, tty: bool) -> None:
    machine.create("xa", {})
    machine.start("xa")
    for mistake in ({"Cmd": ["nosuch"]}, {"Cmd": ["/etc"]}, {"WorkingDir": "/nosuch"}):
        machine.exec("xa", {"Cmd": ["true"], "Tty": tty} | mistake, detach)


def test_a_commit_adds_no_layer_after_a_file_was_only_read(twins: Twins) -> None:
    machine = ApiMachine(twins)
    machine.create("xa", {})
    machine.start("xa")
    machine.copy_out("xa", "GET", "/etc/passwd")
    machine.commit("xa", "committed", None)
    engine = twins.ishmael
    assert engine.json("/images/committed/json")["RootFS"] == engine.json("/images/busybox/json")["RootFS"]


def test_a_tmpfs_that_is_requested_in_both_ways(machine: ApiMachine) -> None:
    machine.create("xa", {"HostConfig": {"Mounts": [{"Type": "tmpfs", "Target": "/t"}], "Tmpfs": {"/t": ""}}})


def test_a_start_without_its_network_keeps_the_last_exit_code(machine: ApiMachine) -> None:
    machine.create_network("na", {})
    machine.create("xa", {"Cmd": FAILS, "HostConfig": {"NetworkMode": "na"}})
    machine.start("xa")
    machine.remove_network("na")
    machine.start("xa")


def test_the_changes_after_a_start_without_its_network(machine: ApiMachine) -> None:
    machine.create("xa", {"WorkingDir": "/w", "HostConfig": {"NetworkMode": "na", "Binds": ["va:/v"], "Init": True}})
    machine.start("xa")
    machine.changes("xa")


def test_a_new_container_has_its_working_directory(machine: ApiMachine) -> None:
    machine.create("xa", {"WorkingDir": "/w"})
    machine.changes("xa")
    machine.create("xb", {"WorkingDir": "/w"})
    machine.commit("xb", "ia", "WORKDIR /tmp")
    machine.create("xc", {"Image": "ia"})
    machine.copy_out("xc", "HEAD", "/w")


def test_the_mounts_of_another_container(machine: ApiMachine) -> None:
    machine.create("xa", {"HostConfig": {"Binds": ["va:/v:ro"]}})
    machine.create("xb", {"HostConfig": {"VolumesFrom": ["xa"], "Mounts": [{"Type": "tmpfs", "Target": "/t"}]}})


def test_a_named_network_takes_the_place_of_none(machine: ApiMachine) -> None:
    machine.create_network("na", {})
    machine.create("xa", {"NetworkingConfig": {"EndpointsConfig": {"na": {}}}, "HostConfig": {"NetworkMode": "none"}})
    machine.start("xa")


def test_the_hosts_network_cannot_be_combined_with_another(twins: Twins) -> None:
    machine = ApiMachine(twins)
    machine.create_network("na", {})
    machine.create("xa", {"NetworkingConfig": {"EndpointsConfig": {"na": {}}}, "HostConfig": {"NetworkMode": "host"}})
    assert twins.ishmael.json("/containers/json?all=1") == []
    assert twins.docker.request("POST", "/containers/xa/start")[0] == 500


def test_a_shared_network_cannot_be_combined_with_another(twins: Twins) -> None:
    machine = ApiMachine(twins)
    machine.create_network("na", {})
    machine.create("xa", {})
    machine.start("xa")
    machine.create("xb", {"HostConfig": {"NetworkMode": "container:xa"}})
    machine.connect("na", "xb", {})
    if twins.peer_version >= CURRENT_VERSION:
        assert twins.docker.request("POST", "/containers/xb/start")[0] >= 400


@pytest.mark.parametrize("network", ["na", "nb"], ids=["existing", "missing"])
def test_a_stopped_container_is_connected_twice(machine: ApiMachine, network: str) -> None:
    machine.create_network("na", {})
    machine.create("xb", {})
    machine.connect(network, "xb", {"DriverOpts": {"k": "first"}})
    machine.connect(network, "xb", {"DriverOpts": {"k": "second"}})


def test_a_field_that_is_newer_than_the_client(machine: ApiMachine) -> None:
    machine.use_version("1.32")
    machine.create("xa", {"HostConfig": {}})
    machine.update("xa", {"PidsLimit": 50})


def test_the_events_of_signals_to_a_paused_container(machine: ApiMachine) -> None:
    machine.create("xa", {"HostConfig": {"Init": True}})
    for signal in ("KILL", "TERM"):
        machine.start("xa")
        machine.pause("xa")
        machine.kill("xa", signal)


def test_the_health_after_a_pause(twins: Twins) -> None:
    machine = ApiMachine(twins)
    machine.create("xc", {"Healthcheck": {"Test": ["CMD", "true"], "Interval": 3600 * 10**9}, "HostConfig": {}})
    machine.start("xc")
    machine.pause("xc")
    machine.unpause("xc")
    assert twins.ishmael.json("/containers/xc/json")["State"]["Health"]["Status"] == "starting"


def test_the_health_after_the_pause_of_a_commit(twins: Twins) -> None:
    machine = ApiMachine(twins)
    machine.create("xc", {"Healthcheck": {"Test": ["CMD", "true"], "Interval": PROBE_INTERVAL_NS}, "HostConfig": {}})
    machine.start("xc")
    machine.commit("xc", "ia", None)


def test_a_start_that_fails_at_its_second_network_leaves_no_address(twins: Twins) -> None:
    machine = ApiMachine(twins)
    machine.create("xa", {})
    machine.connect("na", "xa", {})
    for _ in range(3):  # dockerd joins the networks in a random order.
        machine.start("xa")
    (row,) = twins.ishmael.json("/containers/json?all=1")
    assert not row["NetworkSettings"]["Networks"]["bridge"]["IPAddress"]


@pytest.mark.parametrize("table", ROUTES)
def test_a_network_under_the_routes_of_the_host(machine: ApiMachine, table: str) -> None:
    machine.set_routes(table)
    machine.use_automatic_subnet()
    machine.create_network("na", {})


def test_a_published_port_on_a_host_without_ipv6(machine: ApiMachine) -> None:
    machine.disable_ipv6()
    machine.create(
        "xa", {"ExposedPorts": {"80/tcp": {}}, "HostConfig": {"PortBindings": {"80/tcp": [{"HostPort": "8080"}]}}}
    )
    machine.start("xa")


@pytest.mark.parametrize("mount", ["volume", "folder", "file", "missing folder", "tmpfs"])
def test_a_copy_before_the_first_start(machine: ApiMachine, mount: str) -> None:
    machine.send_before_first_start(mount, "copy beside the mount")


def test_repeated_requests(machine: ApiMachine) -> None:
    machine.create("xa", {"Cmd": TRAPS})
    machine.times = 2
    machine.start("xa")
    machine.exec("xa", {"Cmd": FAILS})
    machine.stop("xa")
    machine.remove("xa", force=False, volumes=False)


@trial
@pytest.mark.parametrize("is_paused", [False, True])
def test_every_request_twice(twins: Twins, is_paused: bool) -> None:
    for request in ON_CONTAINER:
        machine = ApiMachine(twins)
        machine.create_network("na", {})
        machine.create("xa", {"HostConfig": MOUNTS["volume"]})
        machine.start("xa")
        if is_paused:
            machine.pause("xa")
        machine.times = 2
        machine.send_to("xa", request)
    assert not twins.unlisted


@trial
@pytest.mark.parametrize("mount", MOUNTS)
def test_every_request_before_the_first_start(twins: Twins, mount: str) -> None:
    for request in ON_CONTAINER:
        machine = ApiMachine(twins)
        if request == "connect":
            machine.create_network("na", {})
        if "VolumesFrom" in MOUNTS[mount]:
            machine.create("xa", {"HostConfig": MOUNTS["volume"]})
        machine.send_before_first_start(mount, request)
    assert not twins.unlisted


@trial
@pytest.mark.timeout(0)
def test_random_histories(twins: Twins) -> None:
    explore(ApiMachine, twins, histories=600, steps=40)
