"""The engine as a service of a real systemd, on a host whose Docker was removed."""

import re
import shlex
from collections.abc import Iterator

import pytest

from tests.host.steps import ENGINE, MARKS, follow, package, recorder, take_events
from tests.support.servers.systemd_host import SystemdHost, running_host

pytestmark = MARKS
CONFIG = "/etc/ishmael/daemon.json"


@pytest.fixture(scope="module")
def host() -> Iterator[SystemdHost]:
    with running_host() as host:
        host.out("cp /usr/sbin/runc /usr/local/bin; apt-get remove -y docker.io")
        host.install(package(1))
        host.out("docker load -i /srv/busybox.tar")
        yield host


def configure(host: SystemdHost, text: str) -> None:
    host.write(CONFIG, text)
    host.out("ishmaeld --validate; systemctl restart ishmael")


def run_pair(host: SystemdHost, options: str, user: str = "root", stop_s: int = 1) -> None:
    """Run db, and web, which depends on it and takes some seconds to stop."""
    docker = "docker" if user == "root" else "docker -H unix://$XDG_RUNTIME_DIR/docker.sock"
    host.out("mkdir -pm 777 /srv/record; rm -f /srv/record/events")
    host.out(f"{docker} load -i /srv/busybox.tar; {docker} rm -f db web", user)
    run = f"{docker} run -d --stop-signal USR1 {options}"
    host.out(f"{run} --name db -v /srv/record:/record busybox sh -c {shlex.quote(recorder('db', 'USR1'))}", user)
    script = shlex.quote(recorder("web", "USR1", stop_s))
    host.out(f"{run} --name web --volumes-from db busybox sh -c {script}", user)
    take_events(host, 2)


def test_the_engine_takes_the_socket_of_a_removed_docker(host: SystemdHost) -> None:
    follow(host, "getting-started/install.md", "Check the installation", "Change the configuration")


@pytest.mark.parametrize("runtime", ["native", "runc"])
def test_a_shutdown_stops_containers_of_another_slice_in_order(host: SystemdHost, runtime: str) -> None:
    configure(host, '{"runtimes": {"runc": {"path": "runc"}}}')
    run_pair(host, f"--cgroup-parent=apps.slice --runtime={runtime}")
    host.reboot()
    assert take_events(host, 2) == ["web ends", "db ends"]
    assert "It was stopped after web" in host.out("docker why db")


@pytest.mark.parametrize("option", ["--runtime=native", "--runtime=runc", "--cgroup-parent=dumps.slice"])
def test_a_unit_can_run_a_container_while_the_engine_waits_for_its_stop(host: SystemdHost, option: str) -> None:
    configure(host, '{"runtimes": {"runc": {"path": "runc"}}}')
    dump = f"docker run --rm {option} -v /srv:/srv busybox touch /srv/dump"
    order = "-p After=ishmael.service -p Requires=ishmael.service"
    host.out(f"systemd-run --remain-after-exit --service-type=oneshot {order} -p 'ExecStop={dump}' true")
    host.out("systemctl stop ishmael; systemctl start ishmael; rm /srv/dump")


def test_a_shutdown_waits_for_a_long_stop_timeout(host: SystemdHost) -> None:
    drop_in = "/etc/systemd/system/ishmael.service.d/short.conf"
    host.write(drop_in, "[Service]\nTimeoutStopSec=10\n")  # in place of 90 seconds
    host.out("systemctl daemon-reload")
    run_pair(host, "--stop-timeout=180", stop_s=20)
    host.reboot()
    host.out(f"rm {drop_in}; systemctl daemon-reload")
    assert take_events(host, 2) == ["web ends", "db ends"]
    assert "without a shutdown" not in host.out("docker why web")


def test_a_rootless_engine_stops_its_containers_in_order(host: SystemdHost) -> None:
    host.out("useradd -m -s /bin/bash carol; loginctl enable-linger carol")  # She would need polkit for that.
    host.out("systemctl --user enable --now ishmael", "carol")
    run_pair(host, "", "carol")
    host.reboot()
    assert take_events(host, 2) == ["web ends", "db ends"]
    host.out("systemctl --user start ishmael; ishmaeld doctor --rootless", "carol")
    follow(host, "guides/rootless.md", "Remove it", user="carol")


def test_hosts_in_the_file_add_to_the_socket_of_the_unit(host: SystemdHost) -> None:
    configure(host, '{"hosts": ["unix:///var/run/docker.sock", "tcp://127.0.0.1:2375"]}')
    assert host.out(f"{ENGINE}; DOCKER_HOST=tcp://127.0.0.1:2375 {ENGINE}") == "Ishmael\nIshmael"
    host.out("for each in 1 2 3 4 5 6; do systemctl restart ishmael; done")


def test_validation_sees_the_flags_of_the_unit(host: SystemdHost) -> None:
    drop_in = "/etc/systemd/system/ishmael.service.d/flags.conf"
    host.write(drop_in, "[Service]\nExecStart=\nExecStart=/usr/bin/ishmaeld -H fd:// --debug\n")
    host.write(CONFIG, '{"debug": true}')
    output = host.out("systemctl daemon-reload; ishmaeld --validate || true; ishmaeld dry-run || true")
    host.out(f"rm {drop_in}; systemctl daemon-reload")
    assert output.count("both as a flag and in the configuration file") == 2


def test_an_engine_that_cannot_start_fails_and_so_do_its_clients(host: SystemdHost) -> None:
    host.write(CONFIG, '{"bridge": "missing"}')
    assert host.run("systemctl restart ishmael").returncode
    assert host.run("docker ps").returncode == 1
    host.wait_until("systemctl is-failed ishmael")
    host.write(CONFIG, "{}")
    doctor = host.run("ishmaeld doctor")
    assert (doctor.returncode, "the engine is not running" in doctor.stdout) == (1, True), doctor.stdout
    host.out("systemctl reset-failed 'ishmael.*'; systemctl start ishmael; docker ps")


def test_a_service_that_has_lost_the_socket_keeps_its_replica_if_the_advice_is_followed(host: SystemdHost) -> None:
    configure(host, "{}")
    flags = "--no-resolve-image --restart-condition on-failure --mount type=bind,src=/run/docker.sock,dst=/docker.sock"
    host.out("docker swarm init --advertise-addr eth0")
    try:
        host.out(
            f"docker service create -q --name front {flags} busybox sh -c 'trap \"exit 0\" TERM; sleep 9999 & wait'"
        )
        host.out("systemctl stop ishmael ishmael.socket; systemctl start ishmael")
        host.wait_until("ishmaeld doctor | grep 'front.* cannot reach the engine'")
        task = host.out("docker ps -qf name=front")
        follow(host, "getting-started/install.md", "Stop the engine")
        assert host.out("docker ps -qf name=front") == task
        (command,) = re.findall(r"`(docker service .+?)`", host.run("ishmaeld doctor").stdout)
        host.out(command.replace("SERVICE", "-q front"))
        host.wait_until("docker service ls | grep 1/1 && ishmaeld doctor | grep -x 'the host matches the log'")
    finally:
        host.out("docker swarm leave --force")


def test_containers_that_have_lost_the_socket_are_named(host: SystemdHost) -> None:
    configure(host, "{}")
    host.out("docker run -d --init --name proxy -v /var/run/docker.sock:/docker.sock busybox sleep 9999")
    host.out("systemctl stop ishmael ishmael.socket; systemctl start ishmael")
    host.wait_until("ishmaeld doctor | grep 'proxy cannot reach the engine'")
    follow(host, "getting-started/install.md", "Stop the engine")
    host.wait_until("ishmaeld doctor | grep -x 'the host matches the log'")
