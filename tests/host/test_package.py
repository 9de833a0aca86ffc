"""One package serves Debian 12 and 13: it needs no Python of theirs, trusts their authorities, and upgrades 0.8.0."""

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from scripts.package.debian import PACKAGE_VERSION
from tests.host.private_services import ADDRESS, GOOGLE, Services, private_services
from tests.host.steps import ENGINE, MARKS, package
from tests.support.builds.classic import write
from tests.support.clients.buildx import install_current_buildx
from tests.support.engine import ROOT
from tests.support.servers.s3 import running_s3
from tests.support.servers.systemd_host import RELEASES, HostDaemon, SystemdHost, running_host

pytestmark = MARKS
PYTHONS = {"bookworm": "3.11", "trixie": "3.13"}
BUILD = "/usr/lib/ishmael/current"
ENGINE_PROGRAM = "readlink /proc/$(systemctl show -P MainPID ishmael)/exe"
REMOVE_DOCKER = "cp /usr/bin/docker /usr/local/bin; apt-get purge -qy docker.io"
"""On Debian 12, the client is in the daemon's package."""
LOAD_LIBRARIES = f"""
import ctypes, pathlib, ssl, zoneinfo
for path in pathlib.Path("{BUILD}/lib").glob("python*/lib-dynload/*.so"):
    ctypes.CDLL(path)
import re2, cryptography.x509
ctypes.CDLL("libnftables.so.1")
print(zoneinfo.ZoneInfo("Europe/Berlin"), ssl.get_default_verify_paths().openssl_cafile)
print(*(line.split()[-1] for line in open("/proc/self/maps") if ".so" in line))
"""


@pytest.fixture(scope="module", params=RELEASES)
def host(request: pytest.FixtureRequest) -> Iterator[SystemdHost]:
    """A host with the package, and without any other Python."""
    with running_host(request.param) as host:
        host.out(f"{REMOVE_DOCKER} 'python3*' 'libpython3*'; test -z \"$(find /usr/bin -name 'python*')\"")
        host.install(package(PACKAGE_VERSION))
        host.out("docker load -i /srv/busybox.tar")
        yield host


@pytest.fixture(scope="module")
def services(host: SystemdHost, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Services]:
    """Servers with a private authority. Its certificate is copied to the host, and nothing else is done there."""
    with private_services(f"{host.name}-far", tmp_path_factory.mktemp("services")) as services:
        host.out(f"docker tag busybox {services.registry}/busybox")
        refused = host.run(f"docker push {services.registry}/busybox")
        assert (refused.returncode, "unknown authority" in refused.stdout) == (1, True), refused.stdout
        shutil.copy(services.authority, host.root / "etc/ssl/certs/company.pem")
        configure(host, services)
        yield services


def configure(host: SystemdHost, services: Services) -> None:
    """Give the engine a webhook, and credentials that it must exchange for tokens. No metadata server is asked."""
    variables = {
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_ENDPOINT_URL": f"https://{ADDRESS}",
        "AWS_REGION": "eu-north-1",
        "AWS_ROLE_ARN": "arn:aws:iam::123456789012:role/logs",
        "AWS_WEB_IDENTITY_TOKEN_FILE": "/etc/ishmael/aws-token",
        "GCE_METADATA_HOST": "127.0.0.1:1",
        "GOOGLE_APPLICATION_CREDENTIALS": "/etc/ishmael/google-account",
    }
    settings = "".join(f"Environment={name}={value}\n" for name, value in variables.items())
    host.write("/etc/systemd/system/ishmael.service.d/clouds.conf", f"[Service]\n{settings}")
    host.write("/etc/ishmael/aws-token", "identity")
    host.write("/etc/ishmael/google-account", services.google_account)
    webhook = {"name": "pager", "url": f"https://{ADDRESS}/hook", "filters": {"event": ["create"]}}
    host.write("/etc/ishmael/daemon.json", json.dumps({"webhooks": [webhook]}))
    host.out(f"echo {ADDRESS} {GOOGLE} >>/etc/hosts; systemctl daemon-reload; systemctl restart ishmael")


def test_the_interpreter_has_its_own_libraries_and_the_hosts_time_zones(host: SystemdHost) -> None:
    host.write("/srv/libraries.py", LOAD_LIBRARIES)
    settings, mapped = host.out(f"runuser -u nobody -- env -i {BUILD}/bin/python -I /srv/libraries.py").splitlines()
    folder = host.out(f"realpath {BUILD}")
    assert settings == f"Europe/Berlin {folder}/ssl/cert.pem", "OpenSSL must read nothing from a user's folder"
    libraries = {Path(path).name.partition(".so")[0]: path for path in mapped.split()}
    own = {name for name, path in libraries.items() if path.startswith(folder)}
    assert {"libssl", "libcrypto", "libsqlite3", "libzstd"} <= own
    assert {"libc", "libgcc_s", "libstdc++", "libnftables"} <= libraries.keys() - own


def test_the_package_has_the_licenses_of_its_interpreter(host: SystemdHost) -> None:
    licenses = host.root / "usr/share/doc/ishmael/licenses"
    assert "PYTHON SOFTWARE FOUNDATION LICENSE" in (licenses / "python/LICENSE").read_text()
    assert "Apache License" in (licenses / "openssl/LICENSE.txt").read_text()


def test_an_image_is_pushed_and_pulled(host: SystemdHost, services: Services) -> None:
    image = f"{services.registry}/changed"
    host.out(f"docker run --name changed busybox touch /new; docker commit changed {image}; docker push {image}")
    assert "Downloaded newer image" in host.out(f"docker rmi {image}; docker pull {image}")
    assert host.out(f"docker run --rm {image} ls /new") == "/new"


def test_a_webhook_gets_events(host: SystemdHost, services: Services) -> None:
    host.out("ishmaeld test-webhook pager; docker create --name announced busybox true")
    services.wait_for_request("hook", "announced")


def test_a_build_fetches_a_git_repository(host: SystemdHost, services: Services) -> None:
    request = f"'localhost/build?t=cloned&remote={services.repository}'"
    host.out(f"curl -sS -X POST --unix-socket /run/docker.sock {request}")
    assert host.out("docker run --rm cloned cat /Dockerfile").startswith("FROM busybox")


def test_syslog_gets_output(host: SystemdHost, services: Services) -> None:
    address = f"tcp+tls://{ADDRESS}:{services.syslog.port}"
    host.out(f"docker run --rm --log-driver syslog --log-opt syslog-address={address} busybox echo ahoy")
    services.syslog.until(lambda server: b"ahoy" in server.data)


@pytest.mark.parametrize(
    ("driver", "options", "method"),
    [
        ("splunk", f"splunk-url=https://{ADDRESS} splunk-token=a", "0"),
        ("awslogs", "awslogs-group=shop", "PutLogEvents"),
        ("gcplogs", "gcp-project=shop", "entries:write"),
    ],
    ids=["splunk", "awslogs", "gcplogs"],
)
def test_a_log_service_gets_output(
    host: SystemdHost, services: Services, driver: str, options: str, method: str
) -> None:
    flags = " ".join(f"--log-opt {option}" for option in options.split())
    host.out(f"docker run --rm --log-driver {driver} {flags} busybox echo ahoy")
    services.wait_for_request(method, "ahoy")


def test_a_build_cache_is_kept_in_s3(host: SystemdHost, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The package has only a part of botocore's data."""
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    daemon = HostDaemon(host)
    install_current_buildx(daemon)
    context = write(tmp_path / "context", {"Dockerfile": "FROM busybox\nRUN touch /file\n"})
    with running_s3(f"{host.name}-far", tmp_path, ADDRESS) as bucket:
        daemon.cli("build", f"--cache-to={bucket.cache}", str(context))
        daemon.post("/build/prune?all=1")
        assert "CACHED" in daemon.cli("build", "--progress=plain", f"--cache-from={bucket.cache}", str(context)).stderr


@pytest.mark.parametrize("release", RELEASES)
def test_the_package_of_0_8_0_is_upgraded_while_containers_run(release: str) -> None:
    python = f"python{PYTHONS[release]}"
    (former,) = ROOT.glob(f"dist/host/former/ishmael_0.8.0+py{PYTHONS[release]}_*.deb")
    with running_host(release) as host:
        host.out(f"{REMOVE_DOCKER}; apt-mark auto {python}")
        host.install(former)
        host.out("docker load -i /srv/busybox.tar")
        host.out("docker run -d --init --name web -p 8080:80 busybox httpd -f -h /etc")
        host.out(
            "docker run -d --init --name counter busybox sh -c 'for i in $(seq 99999); do echo $i; sleep 0.1; done'"
        )
        state = "docker inspect -f '{{.State.Pid}} {{.State.Running}} {{.State.StartedAt}}' web counter"
        before = host.out(state)
        assert host.out(ENGINE_PROGRAM) == f"/usr/bin/{python}"

        host.install(package(PACKAGE_VERSION))
        assert host.out(f"{ENGINE}; {state}") == f"Ishmael\n{before}"
        assert host.out(ENGINE_PROGRAM).startswith(host.out(f"realpath {BUILD}"))

        # The old supervisor starts its interpreter again for a container that may trace processes.
        host.out(f"apt-get autoremove -qy; test -x /usr/bin/{python}")
        assert host.out("docker run --rm --cap-add SYS_PTRACE busybox echo new; docker exec web echo old") == "new\nold"
        host.out("curl -fsS 127.0.0.1:8080/passwd")
        lines = host.out("docker logs counter").split()
        assert lines == [str(number) for number in range(1, len(lines) + 1)]

        host.out("ishmaeld finish-upgrade --force; apt-get purge -qy 'python3*' 'libpython3*'")
        assert host.out("docker run --rm --cap-add SYS_PTRACE busybox echo new") == "new"
        host.wait_until("curl -fsS 127.0.0.1:8080/passwd && ishmaeld doctor | grep -x 'the host matches the log'")


def test_an_installation_without_a_package_has_the_same_interpreter() -> None:
    with running_host("bookworm") as host:
        host.out(f"{REMOVE_DOCKER} 'python3*' 'libpython3*'")
        subprocess.run([sys.executable, "-m", "scripts.package", "install", f"--destdir={host.root}"], check=True)
        host.out("systemctl daemon-reload; /usr/local/lib/ishmael/lifecycle installed")
        assert host.out("docker load -qi /srv/busybox.tar >/dev/null; docker run --rm busybox echo hello") == "hello"
        assert host.out(ENGINE_PROGRAM).startswith("/usr/local/lib/ishmael/versions/")
