"""Real programs that are written for dockerd: cAdvisor, which is inside the kubelet, and Nomad.

The trial `programs` installs them from conda-forge, and runs these tests in a PID namespace, where they see no other
daemon.
"""

import os
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.programs.host import FAKE_KERNEL_SETTINGS
from tests.sampling import only_in_trial
from tests.support.engine import ROOT, Engine, running_engine

PROGRAMS = ROOT / ".tools/programs/bin"
pytestmark = [pytest.mark.root, only_in_trial("programs")]

CONFINE = """
for folder in /run /var/lib /var/log; do mount -t tmpfs none $folder; done
for folder in vm kernel fs; do mount -o bind,ro /proc/sys/$folder /proc/sys/$folder; done
"""
"""The programs can neither leave files on the machine nor change the kernel's settings."""
NOMAD_CONFIG = """
client {
  cpu_total_compute = 2000
  options { "fingerprint.denylist" = "env_aws,env_gce,env_azure,env_digitalocean" }
}
plugin "docker" { config { endpoint = "%s" } }
"""
NOMAD_JOB = """
job "web" {
  group "web" {
    task "web" {
      driver = "docker"
      config {
        image   = "busybox:local"
        command = "sleep"
        args    = ["1000"]
      }
    }
  }
}
"""


@pytest.fixture
def engine() -> Iterator[Engine]:
    with running_engine() as engine:
        engine.add_uplink()
        engine.load_busybox()
        yield engine


@contextmanager
def confined(engine: Engine, log: Path, preparation: str, program: str, *arguments: str) -> Iterator[None]:
    """Run a program on the engine's host, in a mount namespace of its own."""
    script = f'set -e\n{CONFINE}\n{preparation}\nexec "$@"'
    namespaces = ["nsenter", f"--net=/run/netns/{engine.name}", "unshare", "--mount"]
    command = [*namespaces, "sh", "-c", script, "sh", f"{PROGRAMS}/{program}", *arguments]
    environment = {"PATH": os.environ["PATH"], "DOCKER_HOST": engine.host}
    with log.open("wb") as output, subprocess.Popen(command, stdout=output, stderr=output, env=environment) as process:
        try:
            yield
        except BaseException:
            print(log.read_text()[-6000:])
            raise
        finally:
            process.kill()


def test_cadvisor_shows_containers_by_name(engine: Engine, tmp_path: Path) -> None:
    def is_measured(name: str) -> bool:
        metrics = engine.in_namespace("curl", "-s", "--noproxy", "*", "127.0.0.1:10255/metrics/cadvisor", check=False)
        kinds = ("cpu_usage_seconds_total", "memory_usage_bytes", "network_receive_bytes_total")
        return all(re.search(rf'^container_{kind}{{.*[{{,]name="{name}"', metrics.stdout, re.M) for kind in kinds)

    flags = (
        f"--container-runtime=docker --docker-endpoint={engine.host} --docker={engine.host} --read-only-port=10255 "
        "--cgroups-per-qos=false --enforce-node-allocatable= --protect-kernel-defaults --fail-swap-on=false "
        "--make-iptables-util-chains=false --oom-score-adj=0 --image-gc-high-threshold=100 --eviction-hard= "
        f"--volume-plugin-dir=/run/volume-plugins --cgroup-driver={engine.json('/info')['CgroupDriver']}"
    )
    engine.cli("run", "-d", "--name", "before", "busybox", "sleep", "1000")
    with confined(engine, tmp_path / "log", FAKE_KERNEL_SETTINGS, "kubelet", *flags.split()):
        engine.wait_for(lambda: is_measured("before"), 60)
        engine.cli("run", "-d", "--name", "after", "busybox", "sleep", "1000")
        engine.wait_for(lambda: is_measured("after"), 60)


def test_nomad_gets_the_output_and_the_status_of_an_exec(engine: Engine, tmp_path: Path) -> None:
    def nomad(*arguments: str) -> subprocess.CompletedProcess[str]:
        return engine.in_namespace(f"{PROGRAMS}/nomad", *arguments, check=False)

    engine.cli("tag", "busybox", "busybox:local")  # Nomad always pulls `latest`
    (config := tmp_path / "agent.hcl").write_text(NOMAD_CONFIG % engine.host)
    (job := tmp_path / "web.hcl").write_text(NOMAD_JOB)
    without_cgroups = (
        "cd /sys/fs; mount -t tmpfs none cgroup; cd cgroup; mkdir cpuset freezer; "
        "echo 0 | tee cpuset/cpuset.mems > cpuset/cpuset.cpus"
    )
    agent = ("agent", "-dev", f"-config={config}", "-data-dir=/var/lib/nomad")
    # Its allocations must be where the engine sees them too.
    with confined(engine, tmp_path / "log", without_cgroups, "nomad", *agent, f"-alloc-dir={tmp_path}/allocations"):
        engine.wait_for(lambda: "ready" in nomad("node", "status").stdout, 60)
        assert nomad("job", "run", "-detach", str(job)).returncode == 0
        execute = ("alloc", "exec", "-i=false", "-job", "web")
        engine.wait_for(lambda: nomad(*execute, "true").returncode == 0, 60)
        results = [nomad(*execute, "sh", "-c", "echo x; exit 3") for _ in range(20)]
        assert [(result.stdout, result.returncode) for result in results] == 20 * [("x\n", 3)]
        nomad("job", "stop", "-purge", "web")
