"""Who gets in: TLS, the rules of daemon.json, authorization plugins, and published attacks on them."""

import base64
import contextlib
import json
import os
import signal
import socket
import ssl
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.certificates import Authority
from tests.support.engine import COMMAND_S, Engine, running_engine
from tests.support.plugins.servers import Stub, connected, exchange
from tests.support.servers.registry import tool

pytestmark = [pytest.mark.root, pytest.mark.core]
PRIVILEGED = b'{"Image":"busybox","HostConfig":{"Privileged":true}}'
CREATE = b"POST /containers/create HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Type: application/json\r\n"


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("access")
    authority = Authority(folder)
    for name in ("server", "renewed", "carol", "ci"):
        authority.issue(name, "127.0.0.1")
    Authority(folder, "other").issue("mallory")
    (folder / "daemon.json").write_text("{}")
    return folder


@pytest.fixture(scope="module")
def module_engine(folder: Path) -> Iterator[Engine]:
    flags = (f"--config-file={folder}/daemon.json", f"--plugin-dir={folder}", "-H", "tcp://0.0.0.0")
    with running_engine(*flags, *tls_flags(folder, "server")) as engine:
        yield engine


def tls_flags(folder: Path, name: str) -> list[str]:
    files = {"tlscacert": "authority.crt", "tlscert": f"{name}.cert", "tlskey": f"{name}.key"}
    return ["--tlsverify", *(f"--{flag}={folder}/{file}" for flag, file in files.items())]


def remote(
    engine: Engine, folder: Path, name: str, *arguments: str, data: str = ""
) -> subprocess.CompletedProcess[str]:
    docker = [tool("docker"), "-H", "tcp://127.0.0.1:2376", *tls_flags(folder, name), *arguments]
    command = ["nsenter", f"--net=/run/netns/{engine.name}", *docker]
    return subprocess.run(command, input=data, capture_output=True, text=True, timeout=COMMAND_S)


def secure(engine: Engine, folder: Path, name: str = "") -> ssl.SSLSocket:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(folder / "authority.crt")
    if name:
        context.load_cert_chain(folder / f"{name}.cert", folder / f"{name}.key")
    return context.wrap_socket(connected(engine, 2376), server_hostname="127.0.0.1")


def reload(engine: Engine, folder: Path, config: dict[str, Any]) -> str:
    """Return the engine's line about it."""
    (folder / "daemon.json").write_text(json.dumps(config))
    before = len(engine.log.read_text())
    engine.process.send_signal(signal.SIGHUP)
    return engine.wait_for(lambda: engine.log.read_text()[before:].partition("SIGHUP: ")[2], 60)


@contextlib.contextmanager
def configured(engine: Engine, folder: Path, config: dict[str, Any]) -> Iterator[None]:
    assert "is reloaded" in reload(engine, folder, config)
    try:
        yield
    finally:
        reload(engine, folder, {})


def test_streams_work_over_tls_and_events_name_the_certificate(engine: Engine, folder: Path) -> None:
    """The end of the client's input does not end the output."""
    data = "0123456789abcde\n" * 100_000
    done = remote(
        engine, folder, "carol", "run", "-i", "--name", "web", "busybox", "sh", "-c", "cat; echo end", data=data
    )
    assert done.stdout == f"{data}end\n", done.stderr
    assert "by carol (by TLS certificate)" in engine.replay("log", "web").stdout
    assert not any("API is accessible" in warning for warning in engine.json("/info")["Warnings"])


@pytest.mark.parametrize("name", ["", "mallory"])
def test_a_client_without_a_valid_certificate_gets_an_error(engine: Engine, folder: Path, name: str) -> None:
    with pytest.raises(ssl.SSLError, match="alert"), secure(engine, folder, name) as wire:
        wire.recv(1)


def test_a_handshake_has_a_limit(engine: Engine, folder: Path) -> None:
    """Each certificate can cost a quarter of a second (tests/unit/raft/peers/test_handshakes.py)."""
    (folder / "long.key").write_text((folder / "carol.key").read_text())
    (folder / "long.cert").write_text(60 * (folder / "carol.cert").read_text())
    with contextlib.suppress(OSError), secure(engine, folder, "long") as wire:
        assert b"OK" not in exchange(wire, b"GET /_ping HTTP/1.0\r\n\r\n")


def test_a_long_request_right_after_the_handshake_does_not_count_toward_its_limit(engine: Engine, folder: Path) -> None:
    request = b"GET /_ping HTTP/1.0\r\nX-Long: " + 200_000 * b"x" + b"\r\n\r\n"
    for _ in range(20):
        assert b"OK" in exchange(secure(engine, folder, "carol"), request)


def test_unauthenticated_connections_do_not_lock_clients_out(engine: Engine, folder: Path) -> None:
    assert b"OK" not in exchange(connected(engine, 2376), b"GET /_ping HTTP/1.0\r\n\r\n")
    with contextlib.ExitStack() as stack:
        for count in range(300):
            stack.enter_context(connected(engine, 2376)).send(b"\x16\x03\x01" + os.urandom(count % 10 // 9 * count))
        assert remote(engine, folder, "carol", "ps").returncode == 0


def test_a_stream_ends_when_its_tls_client_leaves(engine: Engine, folder: Path) -> None:
    with secure(engine, folder, "carol") as wire:
        wire.sendall(b"GET /events HTTP/1.1\r\nHost: x\r\n\r\n")
        engine.wait_for(lambda: engine.json("/info")["NEventsListener"] == 1)
    engine.wait_for(lambda: engine.json("/info")["NEventsListener"] == 0)


def test_sighup_reads_certificates_again_and_keeps_the_old_ones_if_it_cannot(engine: Engine, folder: Path) -> None:
    for renewed, log_line, served in (("cert", "not reloaded", "server"), ("key", "is reloaded", "renewed")):
        (folder / f"renewed.{renewed}").rename(folder / f"server.{renewed}")
        assert log_line in reload(engine, folder, {})
        with secure(engine, folder, "carol") as wire:
            assert wire.getpeercert()["subject"] == ((("commonName", served),),)


def test_a_context_over_ssh_reaches_the_engine(engine: Engine, tmp_path: Path) -> None:
    """The CLI runs `docker system dial-stdio` on the other host. This `ssh` runs it here."""
    (tmp_path / "ssh").write_text(f"#!/bin/sh\nexec {tool('docker')} -H {engine.host} system dial-stdio\n")
    (tmp_path / "ssh").chmod(0o755)
    command = [tool("docker"), "-H", "ssh://elsewhere", "run", "--rm", "-i", "busybox", "cat"]
    environment = {**engine.environment, "PATH": f"{tmp_path}:{os.environ['PATH']}"}
    assert subprocess.check_output(command, input=b"hello", env=environment, timeout=COMMAND_S) == b"hello"


def as_user(engine: Engine, uid: int, groups: list[int], request: str) -> int:
    """Return the status of a request of another user."""
    program = (
        "import os, socket; wire = socket.socket(socket.AF_UNIX);"
        f"os.setgroups({groups}); os.setuid({uid}); wire.connect('{engine.socket}');"
        f"wire.sendall(b'{request} HTTP/1.0\\r\\n\\r\\n'); print(wire.recv(12).decode()[9:])"
    )
    engine.root.chmod(0o711)
    engine.socket.chmod(0o666)
    return int(subprocess.check_output([sys.executable, "-S", "-c", program], timeout=COMMAND_S))


def test_rules_decide_by_user_group_and_certificate_and_denials_are_recorded(engine: Engine, folder: Path) -> None:
    rules = [
        {"name": "careful", "certificates": ["ci"], "allow": ["container.*"], "deny": ["container.remove"]},
        {"users": ["nobody"], "groups": ["4242"], "allow": ["*.list", "image.pull", "container.top"]},
    ]
    assert as_user(engine, 1234, [], "GET /containers/json") == 200
    with configured(engine, folder, {"authorization-rules": rules}):
        assert as_user(engine, 1234, [], "GET /containers/json") == 403
        assert as_user(engine, 1234, [4242], "GET /containers/json") == 200
        assert as_user(engine, 65534, [], "GET /containers/json") == 200
        assert remote(engine, folder, "ci", "create", "--name", "job", "busybox").returncode == 0
        assert "rule careful denies container.remove" in remote(engine, folder, "ci", "rm", "job").stderr
        assert "no rule allows container.list" in remote(engine, folder, "carol", "ps").stderr
        for request in ("GET /containers/job/attach/ws", "POST /grpc", "GET /info"):
            assert as_user(engine, 65534, [], request) == 403
        assert as_user(engine, 65534, [], "GET /containers/job/top") == 409
        assert [as_user(engine, 65534, [], request) for request in ("GET /drift", "POST /drift/check")] == [200, 403]
        for request in ("GET /containers/job/top?ps_args=axeww", "POST /images/create?fromSrc=http://127.0.0.1:1/"):
            assert as_user(engine, 65534, [], request) == 403
        misspelled = {"authorization-rules": [{"users": ["*"], "allow": ["*"], "deny": ["container.exek"]}]}
        assert "no action matches container.exek" in reload(engine, folder, misspelled)
        assert as_user(engine, 1234, [], "GET /version") == 403
    assert "ci (by TLS certificate) was denied container.remove of job" in engine.replay("why").stdout


def test_a_rule_denies_a_user_whose_id_needs_32_bits(engine: Engine, folder: Path) -> None:
    rules = [{"users": ["3000000000"], "deny": ["*"]}, {"users": ["*"], "allow": ["*.list"]}]
    with configured(engine, folder, {"authorization-rules": rules}):
        assert as_user(engine, 3_000_000_000, [], "GET /containers/json") == 403
        assert as_user(engine, 3_000_000_001, [], "GET /containers/json") == 200


def test_rules_see_all_groups_of_a_user_who_has_hundreds(engine: Engine, folder: Path) -> None:
    with configured(engine, folder, {"authorization-rules": [{"groups": ["5399"], "allow": ["*.list"]}]}):
        assert as_user(engine, 1234, list(range(5000, 5400)), "GET /containers/json") == 200
        assert as_user(engine, 1234, list(range(5000, 5399)), "GET /containers/json") == 403


def no_privileges(question: dict[str, Any]) -> dict[str, Any]:
    """A policy as they are written: it allows what it does not recognise."""
    body = json.loads(base64.b64decode(question.get("RequestBody", "")) or "{}")
    creates = question["RequestUri"].partition("?")[0].endswith("/containers/create")
    return {"allow": not (creates and body.get("HostConfig", {}).get("Privileged")), "msg": "no privileges"}


@pytest.fixture
def chain(engine: Engine, folder: Path) -> Iterator[tuple[Stub, Stub]]:
    first, second = (Stub("authz", AuthZReq=no_privileges, AuthZRes=no_privileges) for _ in range(2))
    with first.serving(folder / "first.sock"), second.serving(folder / "second.sock"):
        with configured(engine, folder, {"authorization-plugins": ["first", "second", "first"]}):
            yield first, second


def test_authorization_plugins_check_requests_and_responses_in_order(
    engine: Engine, folder: Path, chain: tuple[Stub, Stub]
) -> None:
    first, second = chain
    assert remote(engine, folder, "carol", "run", "busybox", "echo", "hello").stdout == "hello\n"
    assert {(request["User"], request["UserAuthNMethod"]) for request in second.asked("AuthZReq")} == {("carol", "TLS")}
    assert len(first.asked("AuthZReq")) == len(second.asked("AuthZReq"))
    assert "denied by plugin first: no privileges" in engine.cli("run", "--privileged", "busybox", check=False).stderr
    engine.request("POST", "/auth", {"password": "x", "serveraddress": "127.0.0.1:1"}, **{"X-Registry-Auth": "x"})
    login = first.asked("AuthZReq")[-1]
    assert "RequestBody" not in login
    assert "X-Registry-Auth" not in login["RequestHeaders"]
    second.methods["AuthZRes"] = lambda seen: {"Allow": b"Ishmael" not in base64.b64decode(seen["ResponseBody"])}
    assert [engine.request("GET", path)[0] for path in ("/volumes", "/version")] == [200, 403]
    second.methods["AuthZRes"] = lambda _: {}
    assert [engine.request("GET", path)[0] for path in ("/events", "/images/busybox/get")] == [403, 403]
    for broken in ({"Allow": True, "Err": "broken"}, {"Allow": "yes"}, b"", b"HTTP/1.0 200 OK\r\n\r\n"):
        first.methods["AuthZReq"] = lambda _: broken
        status, body = engine.request("GET", "/volumes")
        assert status == 500
        assert b"plugin first failed with error: AuthZPlugin.AuthZReq" in body


def sized(head: bytes, body: bytes) -> bytes:
    return head + b"Content-Length: %d\r\n\r\n" % len(body) + body


def test_no_framing_or_spelling_gets_a_body_past_a_plugin(engine: Engine, chain: tuple[Stub, Stub]) -> None:
    """CVE-2024-41110, CVE-2026-34040, and request smuggling."""
    chunked = b"Transfer-Encoding: chunked\r\n\r\n%x\r\n%s\r\n0\r\n\r\n" % (len(PRIVILEGED), PRIVILEGED)
    attacks = [
        (403, CREATE + chunked),
        (403, CREATE + b"Content-Length: 0\r\n" + chunked),
        (400, sized(CREATE, b"") + PRIVILEGED),
        (403, sized(CREATE, PRIVILEGED + b" " * (2 << 20))),
        (400, sized(CREATE, PRIVILEGED + b" " * (4 << 20))),
        (403, sized(CREATE.replace(b"json", b"JSON ;;="), PRIVILEGED)),
        (400, sized(CREATE.replace(b"application/json", b"text/plain"), PRIVILEGED)),
        (403, sized(CREATE + b"Content-Type: text/plain\r\n", PRIVILEGED)),
        (403, sized(CREATE.replace(b"/create", b"/%63reate/"), PRIVILEGED)),
        (400, sized(CREATE, PRIVILEGED.replace(b"true", b'false,"privileged":true'))),
    ]
    for status, request in attacks:
        wire = socket.socket(socket.AF_UNIX)
        wire.connect(str(engine.socket))
        assert exchange(wire, request)[9:12] == b"%d" % status, request[:300]
    curl = ["curl", "-s", "--http2-prior-knowledge", "--unix-socket", str(engine.socket), "-d", PRIVILEGED.decode()]
    for kind in ("", "application/json"):
        headers = ["-H", f"Content-Type: {kind}", "-H", "Content-Length:"]
        assert b"message" in subprocess.run([*curl, *headers, "http://x/containers/create"], capture_output=True).stdout
    assert engine.json("/containers/json?all=1") == []


def test_a_plugin_gets_the_api_version_in_one_spelling(engine: Engine, chain: tuple[Stub, Stub]) -> None:
    for version in (b"1.44", b"1.44.0", b"1.44.", b"01.044", b"1.44.7.7"):
        wire = socket.socket(socket.AF_UNIX)
        wire.connect(str(engine.socket))
        exchange(wire, b"GET /v%s/volumes HTTP/1.1\r\nHost: d\r\nConnection: close\r\n\r\n" % version)
    assert [request["RequestUri"] for request in chain[0].asked("AuthZReq")[-5:]] == ["/v1.44/volumes"] * 5


def test_plain_tcp_is_for_loopback_and_not_for_web_pages() -> None:
    """Cross-site requests and DNS rebinding."""
    engine = Engine("-H", "tcp://0.0.0.0")
    try:
        status, engine.flags = engine.launch().wait(COMMAND_S), ("-H", "tcp://127.0.0.1")
        assert status == 1
        assert "refusing to listen on 0.0.0.0:2375 without TLS" in engine.log.read_text()
        engine.start()
        for status, headers in (
            (200, "Host: 127.0.0.1:2375"),
            (200, "Host: localhost:2375\r\nOrigin: http://localhost:2375"),
            (403, "Host: 127.0.0.1:2375\r\nOrigin: http://evil.example"),
            (403, "Host: 127.0.0.1:2375\r\nOrigin: null"),
            (403, "Host: 127.0.0.1:2375\r\nSec-Fetch-Site: cross-site"),
            (403, "Host: rebound.example:2375"),
        ):
            request = f"GET /containers/json HTTP/1.1\r\nConnection: close\r\n{headers}\r\n\r\n"
            assert exchange(connected(engine, 2375), request.encode())[9:12] == b"%d" % status, headers
    finally:
        engine.close()


def test_a_client_without_tls_is_told_that_it_needs_it(engine: Engine) -> None:
    done = engine.in_namespace(tool("docker"), "-H", "tcp://127.0.0.1:2376", "ps", check=False)
    assert "Client sent an HTTP request to an HTTPS server" in done.stderr


def test_the_engine_probes_an_idle_tcp_client(engine: Engine, folder: Path) -> None:
    with secure(engine, folder, "carol"):
        engine.wait_for(lambda: "keepalive" in engine.in_namespace("ss", "-tno", "sport", "=", ":2376").stdout)


@pytest.mark.slow
def test_an_intermediate_authority_admits_its_own_clients_and_no_others_of_its_root(tmp_path: Path) -> None:
    root = Authority(tmp_path, "root")
    root.issue("stranger")
    intermediate = Authority(tmp_path, parent=root)
    for name in ("server", "carol"):
        intermediate.issue(name, "127.0.0.1")
    with running_engine("-H", "tcp://0.0.0.0", *tls_flags(tmp_path, "server")) as engine:
        assert remote(engine, tmp_path, "carol", "ps").returncode == 0
        assert remote(engine, tmp_path, "stranger", "ps").returncode != 0
