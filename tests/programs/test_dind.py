"""deploy/dind, as a privileged container of a real engine."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.sampling import only_in_trial
from tests.support.engine import Engine, running_engine
from tests.support.security.dind import build_image, job, wait_for_service

pytestmark = [pytest.mark.root, only_in_trial("sandboxes")]


@pytest.fixture(scope="module")
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    with running_engine() as engine:
        build_image(engine, tmp_path_factory.mktemp("dist"), "dind")
        print(f"\nthe image has {engine.json('/images/dind/json')['Size'] / 1e6:.0f} MB")
        engine.cli("network", "create", "job")
        yield engine


def start_service(host: Engine, *options: str) -> None:
    host.cli("rm", "-fv", "docker")
    host.cli("run", "-d", "--privileged", "--name=docker", "--network=job", *options)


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
