"""Hosts whose Docker has a past go through an interrupted `ishmaeld migrate`. twin/migration.py judges the result."""

import json
import random
import subprocess

import pytest

from tests.host.steps import ENGINE, package
from tests.sampling import SEED, only_in_trial
from tests.support.servers.systemd_host import HostDaemon, SystemdHost, running_host
from tests.twin.migration import Observation, observe, reach, restart_all, unnamed_differences
from tests.twin.past import WEB_PORT, add_leftovers, live_through_histories, registry_of

pytestmark = [pytest.mark.root, only_in_trial("migration")]
STEPS = ("stop Docker", "import", "start Ishmael")
BLOCKED_PORT = 8091
RULE = "DOCKER-USER -d 172.16.0.0/12 -p tcp --dport 81 -j DROP"
BESIDE = "docker -H unix:///run/ishmael.sock"


def of_the_host(host: SystemdHost) -> Observation:
    """Return the addresses and routes of Docker's bridges, and the published ports that answer the neighbour."""
    listed = json.loads(host.run("ip -j -4 address show type bridge").stdout)
    addresses = {
        link["ifname"]: [f"{address['local']}/{address['prefixlen']}" for address in link["addr_info"]]
        for link in listed
        if link
    }
    routes = sorted(f"{route['dst']} {route['dev']}" for route in json.loads(host.run("ip -j route").stdout))
    curl = ["nsenter", f"--net=/run/netns/{host.name}-far", "curl", "-s", "--noproxy", "*", "-m", "5"]
    pages = {
        str(port): subprocess.run([*curl, f"192.0.2.2:{port}"], capture_output=True, text=True, check=False).stdout
        for port in (WEB_PORT, BLOCKED_PORT)
    }
    bridges = {name: of_link for name, of_link in addresses.items() if not "".join(of_link).startswith("10.213.")}
    return {
        "host": {"bridges": bridges, "routes": [route for route in routes if "10.213." not in route], "pages": pages}
    }


def interrupt(host: SystemdHost, step: str, chance: random.Random) -> str:
    """Run the migration, and end it shortly after it has reached a step. Return the output of its dry run."""
    signal, cuts_power = chance.choice([("INT", False), ("KILL", False), ("KILL", True)])
    delay_s = chance.uniform(0, 15 if step == "import" else 0.5)
    output = host.out(f"""
        set -m; ishmaeld migrate --force >output 2>&1 &
        until grep -qs '"step":"{step}"' /var/lib/ishmael/migration.json || ! kill -0 $!; do sleep 0.02; done
        sleep {delay_s:.2f}; kill -{signal} -- -$! || true; wait; cat output""")
    assert "Traceback" not in output
    is_unfinished = '"step":"done"' not in (host.root / "var/lib/ishmael/migration.json").read_text()
    if cuts_power and is_unfinished:  # Later, containers without a restart policy would rightly stay down.
        host.cut_power()
        host.boot()
        host.out(f"iptables -N DOCKER-USER || true; iptables -I {RULE}")
    if ": stopped" in output and is_unfinished:
        doctor = host.run("ishmaeld doctor")
        assert (doctor.returncode, "error: " in doctor.stdout) == (1, True), doctor.stdout
    return output.partition(": stopped")[0]


@pytest.mark.parametrize("number", range(3))
def test_an_interrupted_migration_is_continued_or_given_up(number: int) -> None:
    seed = SEED + number
    chance = random.Random(seed)
    with running_host() as host:
        daemon = HostDaemon(host)
        if seed % 2:
            host.write("/etc/docker/daemon.json", '{"features": {"containerd-snapshotter": true}}')
            host.out("systemctl restart docker; docker load -i /srv/busybox.tar")
        with registry_of(daemon):
            live_through_histories(daemon, seed)
            add_leftovers(daemon, host.root, "")
        guarded = f"--name guarded --stop-timeout 0 --net auto -p {BLOCKED_PORT}:81 -v pages:/data"
        host.out(f"docker run -d {guarded} busybox httpd -f -p 81 -h /data")
        restart_all(daemon, with_daemon=True)
        host.out(f"iptables -I {RULE}")
        host.install(package(1))
        host.out(f"{BESIDE} network create own; {BESIDE} volume create own")
        settings = json.loads(host.out("cat /etc/ishmael/daemon.json"))
        version, peer_version = host.out("docker version -f '{{.Server.APIVersion}} {{.Server.Version}}'").split()

        def everything() -> Observation:
            return reach(daemon) | observe(daemon, version, host.root) | of_the_host(host)

        def judge(named: str, *, in_docker: bool) -> Observation:
            after = everything()
            for kind in (after["state"]["networks"], after["state"]["volumes"], after["files"]["volumes"]):
                kind.pop("own", None)
            found = unnamed_differences(before, after, named, int(peer_version[:2]), is_same_engine=in_docker)
            assert not found, "\n".join(map(str, found))
            assert (host.out(ENGINE) == "Ishmael") != in_docker
            return after

        def migrate_and_judge(named: str = "") -> None:
            """A new attempt begins with its own dry run."""
            judge(named + "\n" + host.out("ishmaeld migrate --force").partition(": stopped")[0], in_docker=False)
            host.out("ishmaeld doctor; docker network inspect own >/dev/null; docker volume inspect own >/dev/null")

        before = everything()
        assert before["host"]["pages"] == {str(WEB_PORT): "page\n", str(BLOCKED_PORT): ""}
        named = interrupt(host, STEPS[(seed + 1) % 3], chance)
        if number != 0:
            migrate_and_judge(named)
        named += "\n" + host.out("ishmaeld migrate-back --force")
        assert json.loads(host.out("cat /etc/ishmael/daemon.json")) == settings
        host.out("systemctl start ishmael")  # It must leave Docker's bridges alone.
        before = judge(named, in_docker=True)
        migrate_and_judge()
