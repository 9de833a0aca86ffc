"""Test sessions with testcontainers and similar libraries: temporary services on random ports, found by label,
and a reaper in a container that uses the engine's mounted socket."""

import io
import tarfile
from collections.abc import Iterator

import docker
import pytest
from docker.errors import NotFound
from docker.models.containers import Container

from tests.support.clients.in_container import HOST_PROGRAMS
from tests.support.engine import Engine
from tests.support.servers.registry import tool

pytestmark = [pytest.mark.root, pytest.mark.slow]
SESSION = {"org.testcontainers": "true", "org.testcontainers.session-id": "a1"}
SERVE = "mkdir -p /www; echo hello > /www/index; echo database system is ready; exec httpd -f -p 8080 -h /www"


@pytest.fixture
def client(engine: Engine) -> Iterator[docker.DockerClient]:
    with engine.client() as client:
        yield client


def service(client: docker.DockerClient, **options: object) -> Container:
    """Start a service like testcontainers: created, then started, with all its ports on free ports of the host."""
    container = client.containers.create(
        "busybox",
        ["sh", "-c", SERVE],
        ports={"8080/tcp": None},
        labels=SESSION,
        environment={"MODE": "test"},
        **options,
    )
    container.start()
    return container


def wait_for_line(container: Container, text: str) -> None:
    for line in container.logs(stream=True, follow=True):
        if text in line.decode():
            return
    raise AssertionError(f"{container.name} ended without saying {text!r}")


def fetch(engine: Engine, port: int) -> str:
    address = f"http://127.0.0.1:{port}/index"
    return engine.in_namespace("busybox", "wget", "-q", "-O", "-", address, check=False).stdout


def test_several_services_run_on_random_ports(engine: Engine, client: docker.DockerClient) -> None:
    """The port is queried after the start; two services of the same kind do not conflict."""
    services = [service(client) for _ in range(2)]
    ports = []
    for container in services:
        wait_for_line(container, "database system is ready")
        bindings = client.api.port(container.id, 8080)
        ports.append(int(bindings[0]["HostPort"]))
        container.reload()
        assert container.ports["8080/tcp"] == bindings
        engine.wait_for(lambda: fetch(engine, ports[-1]) == "hello\n")
    assert ports[0] != ports[1]
    assert client.api.port(services[0].id, 9999) is None


def test_files_commands_and_logs(client: docker.DockerClient) -> None:
    container = service(client)
    wait_for_line(container, "ready")
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        entry = tarfile.TarInfo("seed/data.sql")
        entry.size, entry.mode = 4, 0o600
        tar.addfile(entry, io.BytesIO(b"seed"))
    assert container.put_archive("/", out.getvalue())
    assert container.exec_run(["cat", "/seed/data.sql"]) == (0, b"seed")
    chunks, stat = container.get_archive("/seed/data.sql", encode_stream=True)
    assert (stat["name"], stat["size"], stat["mode"] & 0o777) == ("data.sql", 4, 0o600)
    with tarfile.open(fileobj=io.BytesIO(b"".join(chunks))) as tar:
        assert tar.extractfile("data.sql").read() == b"seed"  # type: ignore[union-attr]
    with pytest.raises(NotFound):
        container.get_archive("/nosuch")
    assert container.exec_run("sh -c 'echo $MODE'").output == b"test\n"
    assert container.logs(stdout=True, stderr=False).endswith(b"database system is ready\n")
    assert container.attrs["Config"]["Labels"] == SESSION


def test_a_session_network_is_created_joined_and_removed(client: docker.DockerClient) -> None:
    """Created with labels, joined with an alias, found by label, and removed after the last container."""
    network = client.networks.create("session-net", labels=SESSION)
    server = service(client, name="db")
    network.connect(server, aliases=["database"])
    wait_for_line(server, "ready")
    output = client.containers.run(
        "busybox", ["nslookup", "database."], network="session-net", labels=SESSION, remove=True
    )
    server.reload()
    assert server.attrs["NetworkSettings"]["Networks"]["session-net"]["IPAddress"].encode() in output
    assert [
        listed_network.id for listed_network in client.networks.list(filters={"label": "org.testcontainers=true"})
    ] == [network.id]
    server.remove(force=True, v=True)
    network.remove()
    assert client.networks.list(filters={"label": ["org.testcontainers=true"]}) == []


def test_a_reaper_container_cleans_up_through_the_mounted_socket(engine: Engine, client: docker.DockerClient) -> None:
    """Like Ryuk, it runs in a container, lists by label, and removes what the session left, except itself."""
    keep = client.containers.run("busybox", ["sleep", "1000"], detach=True)
    leftovers = [service(client, volumes=["/cache"]) for _ in range(2)]
    volume = client.volumes.create("session-volume", labels=SESSION)
    network = client.networks.create("session-net", labels=SESSION)
    sweep = (
        "for kind in container network volume; do "
        "/docker $kind ls -q --filter label=org.testcontainers.session-id=a1 $(test $kind = container && echo -a) |"
        "while read -r id; do /docker $kind rm $(test $kind = network || echo -f) $id; done; done"
    )
    # The CLI may be linked with the host's libraries.
    host = HOST_PROGRAMS
    done = engine.cli(
        "run", "--rm", "-v", f"{engine.socket}:/var/run/docker.sock", "-v", f"{tool('docker')}:/docker:ro", *host,
        "-e", "HOME=/tmp", "busybox", "sh", "-c", sweep,
    )  # fmt: skip
    assert {container.id[:12] for container in leftovers} <= set(done.stdout.split())
    assert [container.id for container in client.containers.list(all=True)] == [keep.id]
    assert volume.name not in [listed_volume.name for listed_volume in client.volumes.list()]
    assert network.id not in [listed_network.id for listed_network in client.networks.list()]
