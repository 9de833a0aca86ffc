"""deploy/dind, as a privileged container of a real engine."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from scripts.vm import find_mirror
from tests.sampling import only_in_trial
from tests.support.clients.buildx import install_buildx
from tests.support.engine import ROOT, Engine, running_engine

pytestmark = [pytest.mark.root, only_in_trial("sandboxes")]
CACHE = ROOT / "build/dind"
PACKAGES = "python3.13 mount netbase nftables passwd procps ca-certificates git openssl tini"
SLIM = tuple(f"--dpkgopt=path-exclude=/usr/share/{folder}/*" for folder in ("doc", "info", "locale", "man"))
"""Debian's slim images leave out these files, also of the packages that are installed later."""
BUILD_S = 1200


def base_image(name: str = "trixie", packages: str = PACKAGES) -> Path:
    """Return a stand-in for debian:trixie-slim. It has all packages, because the engine has no network."""
    archive = CACHE / f"{name}.tar"
    if not archive.exists():
        CACHE.mkdir(parents=True, exist_ok=True)
        partial = CACHE / f"partial-{name}.tar"
        options = ("--variant=apt", *SLIM, f"--include={packages}", '--customize-hook=rm "$1"/etc/apt/sources.list')
        arguments = ("--aptopt=Acquire::Retries 5", "trixie", partial, *filter(None, [find_mirror()]))
        subprocess.run(["unshare", "--mount", "mmdebstrap", *options, *arguments], check=True)
        partial.rename(archive)
    return archive


def build_image(engine: Engine, dist: Path, name: str) -> None:
    """Build the package in an empty folder, and the image from it."""
    subprocess.run([sys.executable, "-m", "scripts.package", "deb", "--python=3.13", f"--output={dist}"], check=True)
    subprocess.run([ROOT / "scripts/fetch-clients.sh"], check=True)
    install_buildx(engine)
    engine.cli("import", str(base_image()), "debian:trixie-slim", timeout_s=BUILD_S)
    contexts = (f"--build-context=dist={dist}", f"--build-context=clients={ROOT}/build/clients/bin")
    engine.cli("build", "-t", name, *contexts, str(ROOT / "deploy/dind"), timeout_s=BUILD_S)


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with running_engine() as engine:
        build_image(engine, tmp_path_factory.mktemp("dist"), "dind")
        print(f"\nthe image has {engine.json('/images/dind/json')['Size'] / 1e6:.0f} MB")
        engine.cli("network", "create", "job")
        yield engine


def job(host: Engine, script: str, *options: str) -> subprocess.CompletedProcess[str]:
    """Run a script as GitLab does: in a container beside the service, with the client's certificates."""
    files = ("-v", "certs:/certs/client", "-v", f"{host.root}/busybox.tar:/busybox.tar")
    return host.cli("run", "--rm", "--network=job", *files, *options, "dind", "sh", "-ec", script, check=False)


def start_service(host: Engine, *options: str) -> None:
    host.cli("rm", "-fv", "docker")
    host.cli("run", "-d", "--privileged", "--name=docker", "--network=job", *options)


def wait_for_service(host: Engine, *options: str) -> None:
    def answers() -> bool:
        assert host.json("/containers/docker/json")["State"]["Running"], host.cli("logs", "docker")
        return not job(host, "docker version", *options).returncode

    host.wait_for(answers, 120)


def test_a_job_builds_and_runs_over_tls_also_after_a_restart(host: Engine) -> None:
    start_service(host, "-v", "certs:/certs/client", "dind", "--label=site=ci")
    wait_for_service(host)
    script = """
        echo $DOCKER_HOST; docker info --format '{{.Labels}}'; docker load -qi /busybox.tar >&2
        printf 'FROM busybox\\nRUN echo built > /etc/page' | docker build -qt site - >&2
        docker run -d --init --name web --restart always -m 64m -p 8080:80 site httpd -f -h /etc >&2
        until docker run --rm --network host busybox wget -qO- http://localhost:8080/page; do sleep 1; done
    """
    done = job(host, script, "--user=1000", "--env=HOME=/tmp")
    assert done.stdout.split() == ["tcp://docker:2376", "[site=ci]", "built"], done.stderr
    stranger = job(host, "cp /certs/client/ca.pem /tmp; DOCKER_CERT_PATH=/tmp docker ps")
    assert (stranger.returncode, stranger.stdout) == (1, ""), "a client without a certificate is refused"

    host.cli("restart", "docker")
    wait_for_service(host)
    host.wait_for(lambda: job(host, "docker exec web cat /etc/page").stdout == "built\n", 60)
    assert "web" in host.out("exec", "docker", "replay", "why", "web")
    assert "Traceback" not in host.cli("logs", "docker").stderr


def test_without_a_certificate_folder_dind_listens_on_2375(host: Engine) -> None:
    start_service(host, "--env=DOCKER_TLS_CERTDIR=", "dind")
    wait_for_service(host, "--env=DOCKER_TLS_CERTDIR=")
    assert job(host, "echo $DOCKER_HOST", "--env=DOCKER_TLS_CERTDIR=").stdout == "tcp://docker:2375\n"


def test_without_privileges_dind_says_what_to_do(host: Engine) -> None:
    assert "run this container with --privileged" in host.cli("run", "--rm", "dind", check=False).stderr


@pytest.mark.parametrize("config", ["", '{"labels": ["site=ci"]}'], ids=["default", "mounted"])
def test_a_removal_frees_its_space_at_once(host: Engine, tmp_path: Path, config: str) -> None:
    """The job starts `dockerd` itself."""
    (tmp_path / "daemon.json").write_text(config)
    mounts = [f"--volume={tmp_path}/daemon.json:/etc/docker/daemon.json:ro"] if config else []
    script = """
        dockerd >&2 &
        timeout 300 sh -c 'until docker version; do sleep 0.5; done' > /dev/null 2>&1
        docker load -qi /busybox.tar >&2
        for round in 1 2 3 4 5; do
            docker run --name big busybox dd if=/dev/zero of=/big bs=1M count=60 >&2; docker rm big >&2
        done
        timeout 60 sh -c 'until [ $(du -sxm /var/lib/docker | cut -f1) -lt 30 ]; do sleep 0.5; done'
        docker info --format '{{.Labels}}'
    """
    done = job(host, script, "--privileged", "--env=DOCKER_HOST=unix:///var/run/docker.sock", *mounts)
    assert done.stdout == ("[site=ci]\n" if config else "[]\n"), done.stderr


def test_the_clients_are_current(host: Engine) -> None:
    start_service(host, "-v", "certs:/certs/client", "dind")
    wait_for_service(host)
    script = """
        docker load -qi /busybox.tar >&2; dockerd --version >&2; docker compose version >&2
        echo 'FROM busybox as base' | docker build --check -
    """
    done = job(host, script)
    assert "FromAsCasing" in done.stdout, done.stderr
