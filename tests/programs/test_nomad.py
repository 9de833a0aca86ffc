"""Nomad on the engine, and on dockerd for comparison.

`make trial NAME=programs PART=nomad` runs it (docs/guides/nomad.md).
"""

import contextlib
import json
import shutil
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import pytest

from tests.programs.daemons import PAUSE_IMAGE, WEB_IMAGE, Daemon, Dockerd, Ishmael, cni_folder, require
from tests.programs.host import Host, Network, running_host
from tests.sampling import only_in_trial

pytestmark = [
    pytest.mark.root,
    pytest.mark.timeout(1800),
    only_in_trial("programs"),
]

CNI_PLUGINS = ("bridge", "firewall", "host-local", "loopback", "portmap")
AGENT = """
data_dir             = "/var/lib/nomad"
disable_update_check = true
advertise {
  http = "%(address)s"
  rpc  = "%(address)s"
  serf = "%(address)s"
}
server {
  enabled          = %(is_server)s
  bootstrap_expect = 1
  heartbeat_grace  = "20s"
}
client {
  enabled           = true
  servers           = ["%(server)s"]
  cni_path          = "%(cni)s"
  cpu_total_compute = 2000
  gc_max_allocs     = 1000
  gc_disk_usage_threshold = 100
  options { "fingerprint.denylist" = "env_aws,env_gce,env_azure,env_digitalocean" }
}
plugin "docker" {
  config { infra_image = "%(pause)s" }
}
"""
WEB = """
job "web" {
  affinity {
    attribute = "${node.unique.name}"
    value     = "second"
  }
  update { min_healthy_time = "1s" }
  group "docker-network" {
    network {
      port "http" {
        static = 8001
        to     = 8080
      }
    }
    task "web" {
      driver = "docker"
      config {
        image = "%(image)s"
        ports = ["http"]
      }
    }
  }
  group "nomad-network" {
    network {
      mode = "bridge"
      port "http" {
        static = 8002
        to     = 8080
      }
    }
    task "web" {
      driver = "docker"
      config { image = "%(image)s" }
    }
  }
}
"""
PORTS = (8001, 8002)
HUNGRY = """
job "hungry" {
  type = "batch"
  group "hungry" {
    restart {
      attempts = 1
      delay    = "1s"
    }
    reschedule { attempts = 0 }
    task "eat" {
      driver = "docker"
      config {
        image   = "%(image)s"
        command = "tail"
        args    = ["/dev/zero"]
      }
      resources { memory = 16 }
    }
  }
}
"""
SHORT = """
job "%(job)s" {
  type = "batch"
  group "short" {
    count = %(count)d
    task "echo" {
      driver = "docker"
      config {
        image   = "%(image)s"
        command = "echo"
        args    = ["result"]
      }
      resources { memory = 32 }
    }
  }
}
"""
SHORT_ROUNDS, SHORT_TASKS = 34, 2


class Cluster:
    """A server that is also a client. More clients can join."""

    def __init__(self, host: Host, network: Network) -> None:
        self.host = host
        self.network = network

    def join(self, daemon: Daemon) -> None:
        """Start the daemon of a host, and Nomad's agent."""
        host = daemon.host
        daemon.start()
        host.run("iptables", "--policy", "FORWARD", "DROP")
        daemon.publish_images()
        # Nomad runs every program in its folder of plugins, and a folder on PATH holds others too.
        (plugins := host.folder / "cni").mkdir()
        for name in CNI_PLUGINS:
            shutil.copy(f"{cni_folder()}/{name}", plugins)
        settings = {
            "address": host.address,
            "server": self.host.address,
            "is_server": json.dumps(host is self.host),
            "cni": plugins,
            "pause": PAUSE_IMAGE,
        }
        host.write("/etc/nomad.hcl", AGENT % settings)
        host.start("nomad", "nomad", "agent", "-config=/etc/nomad.hcl")

        def is_ready() -> bool:
            nodes = [node for node in self.get("nodes") if node["Name"] == host.name]
            return any(node["Status"] == "ready" and node["Drivers"]["docker"]["Healthy"] for node in nodes)

        host.wait_for(is_ready, f"{host.name} is ready")

    def get(self, path: str) -> Any:
        return json.loads(self.network.get(f"{self.host.address}:4646/v1/{path}") or "[]")

    def nomad(self, *arguments: str, data: str = "") -> str:
        return self.host.run("nomad", *arguments, data=data)

    def running(self) -> list[Any]:
        """Return the allocations of `web` whose task runs."""
        allocations = [found for found in self.get("job/web/allocations") if found["ClientStatus"] == "running"]
        return [found for found in allocations if found["TaskStates"]["web"]["State"] == "running"]

    def deploy(self, version: int, on: Host) -> None:
        self.nomad("job", "run", "-", data=WEB % {"image": f"{WEB_IMAGE}:{version}"})
        self.wait_until_served(version, on)

    def wait_until_served(self, version: int, on: Host) -> None:
        def is_served() -> bool:
            pages = {self.network.get(f"{on.address}:{port}") for port in PORTS}
            return pages == {f"version {version}"} and len(self.running()) == len(PORTS)

        self.host.wait_for(is_served, f"{on.name} serves version {version}")

    def purge(self, *jobs: str) -> None:
        self.nomad("job", "stop", "-purge", "-detach", *jobs)

        def is_collected() -> bool:
            self.nomad("system", "gc")
            return not any(self.host.path("/var/lib/nomad/alloc").iterdir())

        self.host.wait_for(is_collected, "the allocations are removed")


class Damage(NamedTuple):
    """What a restart of the daemon did to a job."""

    restarted_tasks: int
    replaced_allocations: int


def damage_by(disturb: Callable[[], None], cluster: Cluster) -> Damage:
    def restarts() -> int:
        return sum(found["TaskStates"]["web"]["Restarts"] for found in cluster.get("job/web/allocations"))

    allocations_before = {found["ID"] for found in cluster.running()}
    restarts_before = restarts()
    disturb()

    def is_reachable() -> bool:
        """Nomad can only run a command in a task that it knows to be running."""
        commands = [("nomad", "alloc", "exec", "-i=false", found["ID"], "true") for found in cluster.running()]
        return len(commands) == len(PORTS) and all(cluster.host.attempt(*exec_).returncode == 0 for exec_ in commands)

    cluster.host.wait_for(is_reachable, "the tasks run")
    cluster.wait_until_served(1, cluster.host)
    return Damage(restarts() - restarts_before, len(allocations_before - {found["ID"] for found in cluster.running()}))


def lost_outputs(cluster: Cluster) -> int:
    """Run tasks that print one line and end, and return how many of their logs lack it."""

    jobs = [f"short-{number}" for number in range(SHORT_ROUNDS)]

    def completed() -> list[Any]:
        allocations = (found for found in cluster.get("allocations") if found["JobID"] in jobs)
        return [found for found in allocations if found["ClientStatus"] == "complete"]

    for number, job in enumerate(jobs, 1):
        settings = {"job": job, "image": f"{WEB_IMAGE}:1", "count": SHORT_TASKS}
        cluster.nomad("job", "run", "-detach", "-", data=SHORT % settings)
        cluster.host.wait_for(lambda: len(completed()) == number * SHORT_TASKS, "the tasks have ended")
    logs = [f"/var/lib/nomad/alloc/{found['ID']}/alloc/logs/echo.stdout.0" for found in completed()]
    lost = sum(cluster.host.path(log).read_text() != "result\n" for log in logs)
    cluster.purge(*jobs)
    return lost


@pytest.fixture(scope="module")
def network() -> Iterator[Network]:
    require("nomad", "dockerd", guide="docs/guides/nomad.md")
    with contextlib.closing(Network()) as network:
        yield network


@pytest.fixture(scope="module")
def engine(network: Network, request: pytest.FixtureRequest) -> Iterator[Ishmael]:
    with running_host("first", network) as host:
        yield Ishmael(host, is_former=True)
        if request.session.testsfailed:
            print(host.log_tails())


@pytest.fixture(scope="module")
def cluster(engine: Ishmael, network: Network) -> Cluster:
    cluster = Cluster(engine.host, network)
    cluster.join(engine)
    print(cluster.nomad("version"))
    return cluster


def test_a_job_is_deployed_updated_and_removed(cluster: Cluster, engine: Ishmael) -> None:
    cluster.deploy(1, cluster.host)
    cluster.deploy(2, cluster.host)
    for allocation in cluster.running():
        assert cluster.nomad("alloc", "logs", allocation["ID"]) == "listening"
        assert cluster.nomad("alloc", "exec", "-i=false", allocation["ID"], "cat", "/www/index.html") == "version 2"
    assert {"container", "link", "cgroup", "file"} <= {found.split()[0] for found in engine.leftovers()}
    cluster.purge("web")
    engine.assert_clean()


def test_tasks_fare_no_worse_than_on_dockerd(cluster: Cluster, engine: Ishmael, network: Network) -> None:
    def trial(cluster: Cluster, daemon: Daemon) -> list[Damage]:
        cluster.deploy(1, cluster.host)
        crash, upgrade = damage_by(daemon.crash, cluster), damage_by(daemon.upgrade, cluster)
        version = daemon.docker("version", "--format", "{{.Server.Version}}")
        print(f"{type(daemon).__name__} {version}\n  kill -9: {crash}\n  upgrade: {upgrade}")
        cluster.purge("web")
        return [crash, upgrade]

    on_engine = trial(cluster, engine)
    engine.assert_clean()
    with running_host("peer", network) as host:
        peer, dockerd = Cluster(host, network), Dockerd(host)
        peer.join(dockerd)
        on_dockerd = trial(peer, dockerd)
    for ours, theirs in zip(on_engine, on_dockerd, strict=True):
        assert ours.restarted_tasks <= theirs.restarted_tasks
        assert ours.replaced_allocations <= theirs.replaced_allocations


def test_short_tasks_lose_no_more_output_than_on_dockerd(cluster: Cluster, engine: Ishmael, network: Network) -> None:
    on_engine = lost_outputs(cluster)
    engine.assert_clean()
    with running_host("peer", network) as host:
        peer = Cluster(host, network)
        peer.join(Dockerd(host))
        on_dockerd = lost_outputs(peer)
    print(f"empty logs of {SHORT_ROUNDS * SHORT_TASKS} tasks: {on_engine}, and {on_dockerd} on dockerd")
    assert on_engine <= on_dockerd


def test_docker_why_explains_an_allocation_that_nomad_has_forgotten(cluster: Cluster, engine: Ishmael) -> None:
    cluster.nomad("job", "run", "-detach", "-", data=HUNGRY % {"image": f"{WEB_IMAGE}:1"})
    (allocation,) = cluster.host.wait_for(
        lambda: [found for found in cluster.get("job/hungry/allocations") if found["ClientStatus"] == "failed"],
        "the job has failed",
    )
    assert any(event["Details"].get("oom_killed") == "true" for event in allocation["TaskStates"]["eat"]["Events"])
    cluster.purge("hungry")
    engine.assert_clean()
    explanation = engine.docker("why", allocation["ID"][:8])
    print(explanation, engine.docker("why"), sep="\n\n")
    assert f"eat in allocation {allocation['ID'][:8]} ran out of memory" in explanation
    assert "failed 2 times" in explanation


def test_a_job_moves_when_its_node_is_lost(cluster: Cluster, engine: Ishmael, network: Network) -> None:
    with running_host("second", network) as second:
        cluster.join(Ishmael(second))
        cluster.deploy(1, second)
        assert engine.docker("ps", "--quiet") == ""
        second.power_off()
        cluster.wait_until_served(1, cluster.host)
    statuses = sorted((found["NodeName"], found["ClientStatus"]) for found in cluster.get("job/web/allocations"))
    assert statuses == 2 * [("first", "running")] + 2 * [("second", "lost")]
    cluster.purge("web")
    engine.assert_clean()
