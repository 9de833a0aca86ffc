"""A host moves from Docker to Ishmael, and back."""

import json
from collections.abc import Iterator

import pytest

from tests.host.steps import ENGINE, MARKS, follow, package, recorder, take_events
from tests.support.servers.systemd_host import SystemdHost, running_host

pytestmark = MARKS
SERVICE = {"image": "busybox", "restart": "always", "volumes": ["/srv/record:/record", "data:/data"]}
PROJECT = {
    "services": {
        "db": {
            **SERVICE,
            "command": ["sh", "-c", recorder("db", "USR1")],
            "stop_signal": "USR1",
            "healthcheck": {"test": "test -e /dev/shm/ready", "interval": "1s", "start_period": "600s"},
        },
        "web": {
            **SERVICE,
            "command": ["sh", "-c", "httpd -h /data; " + recorder("web", "USR2")],
            "stop_signal": "USR2",
            "ports": ["8081:80"],
            "depends_on": {"db": {"condition": "service_healthy"}},
        },
    },
    "volumes": {"data": {}},
    "networks": {"default": {"ipam": {"config": [{"subnet": "10.77.0.0/24"}]}}},
}
UNIT = """[Unit]
Requires=docker.service docker.socket
After=docker.service
[Service]
Type=oneshot
RemainAfterExit=yes
WorkingDirectory=/srv/app
ExecStart=docker compose up -d
ExecStop=docker compose down
[Install]
WantedBy=multi-user.target
"""
FOREGROUND_UNIT = """[Unit]
Requires=docker.service
After=docker.service
[Service]
ExecStart=docker start -a worker
ExecStop=docker stop worker
Restart=always
"""
OVERRIDE = "/etc/systemd/system/docker.service.d/override.conf"
RESTART = ["web ends", "db ends", "db starts", "web starts"]


@pytest.fixture
def host() -> Iterator[SystemdHost]:
    with running_host() as host:
        yield host


def start_project(host: SystemdHost) -> None:
    host.write("/srv/app/compose.yaml", json.dumps(PROJECT))
    host.write("/etc/systemd/system/app.service", UNIT)
    host.write(OVERRIDE, "[Service]\nExecStart=\nExecStart=/usr/sbin/dockerd -H fd:// --label=own=1\n")
    host.out("systemctl daemon-reload; systemctl restart docker; systemctl enable --now app")
    assert take_events(host, 2) == ["db starts", "web starts"]
    assert add_order(host) == 1


def add_order(host: SystemdHost) -> int:
    """Add a line to the project's volume, and return how many it has. Each service must run exactly once."""
    host.out("docker exec app-db-1 sh -c 'echo order >>/data/index.html'")
    # A shell has its script as its command line, and so do its children for a moment.
    namespaces = "for pid in $(pgrep -f '^sh -c .*/record/events'); do readlink /proc/$pid/ns/pid || true; done"
    assert len(set(host.out(namespaces).split())) == 2
    return len(host.out("curl -fsS -m 20 localhost:8081").split())


def test_a_project_in_a_unit_migrates_survives_reboots_and_an_upgrade_and_goes_back(host: SystemdHost) -> None:
    start_project(host)
    host.install(package(1))
    follow(host, "getting-started/install.md", "If Docker is installed")
    assert f"Warning: {OVERRIDE} applies only to Docker" in host.run("ishmaeld migrate").stdout
    host.out("ishmaeld migrate --force")
    assert (take_events(host, 4), add_order(host), host.out(ENGINE)) == (RESTART, 2, "Ishmael")
    follow(host, "getting-started/install.md", "Check the installation")
    for orders in (3, 4):
        host.reboot()
        assert (take_events(host, 4), add_order(host), host.out(ENGINE)) == (RESTART, orders, "Ishmael")
        assert host.out("pgrep -c dockerd || true; systemctl is-system-running") == "0\nrunning"

    engine_pid = host.out("systemctl show -P MainPID ishmael")
    host.install(package(2))
    assert host.out("systemctl show -P MainPID ishmael") != engine_pid
    assert (add_order(host), take_events(host, 0)) == (5, [])

    host.out("ishmaeld migrate-back")
    # dockerd starts containers with `restart: always` itself, in any order.
    events = take_events(host, 4)
    assert (events[:2], sorted(events[2:]), add_order(host)) == (RESTART[:2], RESTART[2:], 6)
    assert host.out("docker info --format '{{.Labels}}'") == "[own=1]"
    assert host.out("cat /var/lib/docker/volumes/app_data/before-ishmael-*/index.html") == "order"

    host.out("apt-get purge -y ishmael")
    assert (add_order(host), take_events(host, 0)) == (7, [])
    assert host.out("find /etc/systemd -name '*ishmael*'") == ""
    host.reboot()
    assert (take_events(host, 4), add_order(host)) == (RESTART, 8)


def test_nothing_is_lost_without_force_and_a_failed_migration_continues(host: SystemdHost) -> None:
    start_project(host)
    host.install(package(1))
    host.write("/etc/systemd/system/worker.service", FOREGROUND_UNIT)
    host.out("docker create --init --name worker busybox sleep 9999; systemctl start worker")
    host.out("docker run -d --rm --init --name job -v /scratch busybox sleep 9999")
    refused = host.run("ishmaeld migrate")
    assert (refused.returncode, refused.stdout.count("Warning:")) == (1, 4), refused.stdout
    assert """dockerd's flag --label is ["own=1"], and is missing""" in refused.stdout
    host.out("docker exec job true; docker -H unix:///run/ishmael.sock volume create app_data")
    assert "Ishmael already has volume app_data" in host.run("ishmaeld migrate --force").stdout
    host.out("docker -H unix:///run/ishmael.sock volume rm app_data")
    assert take_events(host, 0) == []

    volume = "/var/lib/docker/volumes/app_data/_data"
    host.out(f"mv {volume} {volume}.away")
    assert "a running container cannot be imported" in host.run("ishmaeld migrate --force").stdout
    assert take_events(host, 0) == []
    # It fails after the dry run.
    host.out(f"mv {volume}.away {volume}; docker run -d --init --name other busybox sleep 9999")
    host.write(f"{OVERRIDE}.conf", f"[Service]\nExecStopPost=mv {volume} {volume}.away\n")
    failed = host.run("systemctl daemon-reload; ishmaeld migrate --force")
    assert (failed.returncode, "volume app_data: failed" in failed.stdout) == (1, True), failed.stdout
    host.out("docker exec other true")
    assert "not imported from Docker yet" in host.run("docker run -v app_data:/data busybox true").stdout
    assert "not imported yet: container app-db-1" in host.run("ishmaeld doctor").stdout
    host.cut_power()
    host.boot()
    assert (take_events(host, 2), host.out("pgrep -c dockerd || true")) == (RESTART[:2], "0")
    host.out(f"mv {volume}.away {volume}; ishmaeld migrate; systemctl start app")
    assert (take_events(host, 2), add_order(host)) == (RESTART[2:], 2)
    host.wait_until("docker exec worker true")

    host.out("systemctl stop worker; docker run -d --init --name new busybox sleep 9999")
    assert "container new does not exist in Docker" in host.run("ishmaeld migrate-back").stdout
    follow(host, "getting-started/move-from-docker.md", "Remove Docker")
    host.out("test ! -e /var/lib/docker")
    assert (add_order(host), take_events(host, 0), host.out(ENGINE)) == (3, [], "Ishmael")
    assert "dockerd is not installed" in host.run("ishmaeld migrate-back --force").stdout
    host.reboot()
    assert (take_events(host, 4), add_order(host)) == (RESTART, 4)


def test_a_removal_keeps_docker_off_and_a_second_migration_uses_no_stale_data(host: SystemdHost) -> None:
    run = "docker run -d --init --name db --network shop --restart always -v /data app sleep 9999"
    host.out(f"docker tag busybox app; docker network create shop; {run}; docker exec db sh -c 'echo old >/data/file'")
    host.install(package(1))
    host.out(f"ishmaeld migrate; docker rm -f db; {run}; docker exec db sh -c 'echo new >/data/file'")
    assert "install Ishmael again and run `ishmaeld migrate-back`" in host.out("apt-get purge -y ishmael")
    host.reboot()
    assert host.out("systemctl start docker; pgrep -c dockerd || true") == "0"
    host.install(package(1))
    host.wait_until("docker exec db true")
    host.out("ishmaeld migrate-back")
    assert (host.out("docker exec db cat /data/file"), host.out("pgrep -c dockerd")) == ("new", "1")

    host.out("docker commit db app; systemctl start ishmael")
    assert "container db is left in Ishmael from an earlier migration" in host.run("ishmaeld migrate").stdout
    host.out("ishmaeld migrate --force")
    assert host.out("docker exec db cat /data/file") == "new"


def test_the_guide(host: SystemdHost) -> None:
    host.install(package(1))
    follow(host, "getting-started/move-from-docker.md", "The example", "Check", "Migrate")
    assert host.out("docker network create new >/dev/null; ip -br -4 address show type bridge").count(" 172.") == 3
    follow(host, "getting-started/move-from-docker.md", "Go back to Docker")
    assert host.out("curl -s --retry 9 --retry-all-errors localhost:8080") == "42 orders"
