"""The real Traefik and Prometheus, in containers that have a read-only socket in the place of docker.sock.

`make trial NAME=programs PART=sockets` installs them from conda-forge.
"""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.sampling import only_in_trial
from tests.support.clients.compose import Project, install_plugin
from tests.support.engine import ROOT, Engine, running_engine

PROGRAMS = ROOT / ".tools/socket-clients/bin"
pytestmark = [pytest.mark.root, only_in_trial("programs")]

COMPOSE = """
x-program: &program
  image: busybox
  user: "65534:65534"
  stop_grace_period: 0s
  volumes:
    - {socket}:/var/run/docker.sock:ro
    - {programs}:/programs:ro
    - ./prometheus.yml:/prometheus.yml:ro
    - /usr:/usr:ro
    - /lib:/lib:ro
    - /lib64:/lib64:ro
services:
  traefik:
    <<: *program
    command: [/programs/traefik, --providers.{provider}, --entrypoints.web.address=:8000, --log.level=INFO]
    ports: ["8000:8000"]
  prometheus:
    <<: *program
    command: [/programs/prometheus, --config.file=/prometheus.yml, --storage.tsdb.path=/tmp/data]
    ports: ["9090:9090"]
networks:
  default: {{name: site, external: true}}
"""
PROMETHEUS = """
scrape_configs:
  - job_name: discovered
    {discovery}:
      - {{host: "unix:///var/run/docker.sock", refresh_interval: 1s{role}}}
"""
SERVER = ("busybox", "sh", "-c", "hostname > /tmp/index.html; exec httpd -f -p 80 -h /tmp")


@pytest.fixture
def engine(tmp_path: Path) -> Iterator[Engine]:
    config = {"sockets": [{"path": f"{tmp_path}/ro.sock", "mode": "0666"}], "live-restore": True}
    (tmp_path / "daemon.json").write_text(json.dumps(config))
    with running_engine(f"--config-file={tmp_path}/daemon.json") as engine:
        install_plugin(engine)
        engine.add_uplink()
        yield engine


def start_programs(engine: Engine, folder: Path, provider: str, discovery: str, role: str = "") -> Project:
    compose = COMPOSE.format(socket=folder / "ro.sock", programs=PROGRAMS, provider=provider)
    project = Project(engine, folder).write(
        compose=compose, prometheus_yml=PROMETHEUS.format(discovery=discovery, role=role)
    )
    project("up", "-d")
    return project


def labels(name: str) -> tuple[str, ...]:
    rule = f"traefik.http.routers.{name}.rule=Host(`{name}.test`)"
    port = f"traefik.http.services.{name}.loadbalancer.server.port=80"
    return (f"--name={name}", f"--hostname={name}", "--network=site", "-e", "PASSWORD=x", "-l", rule, "-l", port)


def get(engine: Engine, url: str, *options: str) -> str:
    return engine.in_namespace("curl", "-s", "-m", "5", "--noproxy", "*", *options, url, check=False).stdout


def wait_until_discovered(engine: Engine, project: Project, name: str) -> None:
    try:
        engine.wait_for(lambda: get(engine, "192.0.2.2:8000", "-H", f"Host: {name}.test") == f"{name}\n", 90)
        engine.wait_for(lambda: f"routers_{name}_rule" in get(engine, "192.0.2.2:9090/api/v1/targets"), 90)
    except AssertionError:
        print(project("logs", "--tail=30"))
        raise


def test_containers_are_discovered_also_after_a_crash_of_the_engine(engine: Engine, tmp_path: Path) -> None:
    """Traefik routes to containers and Prometheus finds them, without a denied request."""
    engine.cli("network", "create", "site")
    engine.cli("run", "-d", *labels("before"), "--health-cmd=true", "--health-interval=1s", *SERVER)
    project = start_programs(engine, tmp_path, "docker", "docker_sd_configs")
    wait_until_discovered(engine, project, "before")
    pids = engine.out("inspect", "--format={{.State.Pid}}", *project.ids())

    engine.kill()
    engine.start()
    engine.cli("run", "-d", *labels("after"), *SERVER)
    wait_until_discovered(engine, project, "after")
    assert engine.out("inspect", "--format={{.State.Pid}}", *project.ids()) == pids
    assert "denied" not in engine.replay("why").stdout


def test_the_tasks_of_a_swarm_are_discovered(engine: Engine, tmp_path: Path) -> None:
    engine.cli("swarm", "init", "--advertise-addr=192.0.2.2")
    engine.cli("network", "create", "--driver=overlay", "--attachable", "site")
    engine.cli("service", "create", "-d", "--no-resolve-image", "--init", *labels("shop"), *SERVER)
    project = start_programs(engine, tmp_path, "swarm", "dockerswarm_sd_configs", ", role: tasks")
    wait_until_discovered(engine, project, "shop")
    assert "denied" not in engine.replay("why").stdout
