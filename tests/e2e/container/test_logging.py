"""Log drivers with the real CLI: files in Docker's format, and test servers on the engine's network."""

import gzip
import json
import os
import re
import signal
import socket
import subprocess
import time
import zlib
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from engine.operations.container.logs import NOMAD_READER_S
from tests.deadlines import DEADLINE_S
from tests.support.clients.hijacked import hijacked
from tests.support.engine import ROOT, Engine
from tests.support.servers.log_servers import certificate, log_server, socket_in
from tests.support.servers.registry import tool

pytestmark = pytest.mark.root
TCP, UDP = socket.SOCK_STREAM, socket.SOCK_DGRAM


def folder(engine: Engine, name: str) -> Path:
    return engine.data_root / "containers" / engine.out("inspect", "-f", "{{.Id}}", name)


def run(
    engine: Engine, driver: str, options: dict[str, str], *command: str, name: str = "web", flags: str = ""
) -> None:
    """Run a detached container, and wait for its end."""
    logs = [word for key, value in options.items() for word in ("--log-opt", f"{key}={value}")]
    engine.cli("run", "-d", "--name", name, *flags.split(), "--log-driver", driver, *logs, "busybox", *command)
    engine.cli("wait", name)


def refusal(engine: Engine, *arguments: str) -> str:
    done = engine.cli("run", "--rm", *arguments, "busybox", "true", check=False)
    assert done.returncode in (125, 127)  # the CLI interprets "no such file" as a missing program
    return done.stderr


def give_line(engine: Engine) -> None:
    """Send an empty line of input."""
    engine.cli("exec", "web", "sh", "-c", "echo > /proc/1/fd/0")


def kill_copier(engine: Engine) -> None:
    _, copier = engine.supervisor_and_copier()
    os.kill(copier, signal.SIGKILL)


def test_json_file_entries_have_the_requested_attributes_and_the_event_log_does_not(engine: Engine) -> None:
    options = {"labels": "tier", "labels-regex": "^com[.]", "env": "STAGE", "env-regex": "^SEC", "tag": "{{.Name}}!"}
    run(engine, "json-file", options, "echo", "hi", flags="--label tier=a --label com.x=b -e STAGE=c -e SECRET=hush")
    path = Path(engine.out("inspect", "-f", "{{.LogPath}}", "web"))
    (entry,) = [json.loads(line) for line in path.read_text().splitlines()]
    assert entry["attrs"] == {"tier": "a", "com.x": "b", "STAGE": "c", "SECRET": "hush", "tag": "web!"}
    assert engine.out("logs", "--details", "web") == "SECRET=hush,STAGE=c,com.x=b,tag=web%21,tier=a hi"
    for file in engine.data_root.glob("*.db*"):
        assert b"hush" not in file.read_bytes()


def test_rotated_files_are_compressed_and_read_back(engine: Engine) -> None:
    run(engine, "json-file", {"max-size": "50k", "max-file": "20", "compress": "true"}, "seq", "1", "5000")
    files = sorted(path.name for path in folder(engine, "web").glob("*-json.log*"))
    assert any(name.endswith(".gz") for name in files)
    assert engine.out("logs", "web") == "\n".join(map(str, range(1, 5001)))
    assert engine.out("logs", "--tail", "3000", "web") == "\n".join(map(str, range(2001, 5001)))


def test_a_local_log_supports_all_read_options(engine: Engine) -> None:
    script = "echo two >&2; read go; echo one; head -c 40000 /dev/zero | tr '\\0' x; echo; printf last"
    options = ["--log-driver=local", "--log-opt=labels=tier", "--log-opt=max-size=30k", "--label=tier=a"]
    engine.cli("run", "-di", "--name", "web", *options, "busybox", "sh", "-c", script)
    engine.wait_for(lambda: engine.cli("logs", "web").stderr)  # The two streams are pipes, with no order between them.
    with hijacked(engine, "/containers/web/attach?stream=1&stdin=1") as client:
        client.send(b"\n")
        engine.cli("wait", "web")
    done = engine.cli("logs", "web")
    assert (done.stdout, done.stderr) == ("one\n" + "x" * 40000 + "\nlast", "two\n")
    assert engine.out("logs", "--details", "--tail", "1", "web") == "tier=a last"
    assert re.fullmatch(r"\d{4}-\S+Z last", engine.out("logs", "-t", "-n", "1", "web"))
    assert engine.out("logs", "--since", "1h", "--until", "1m", "web") == ""
    assert engine.out("logs", "--since", "1h", "web").startswith("one")
    assert engine.out("inspect", "-f", "{{.LogPath}}", "web") == ""
    log_folder = folder(engine, "web") / "local-logs"
    assert sorted(path.name for path in log_folder.iterdir()) == ["container.log", "container.log.1.gz"]
    assert gzip.decompress((log_folder / "container.log.1.gz").read_bytes())[4:12] == b"\x0a\x06stderr"


def test_following_a_local_log_goes_through_rotations_to_the_end(engine: Engine) -> None:
    options = ["--log-driver", "local", "--log-opt", "max-size=20k", "--log-opt", "max-file=200"]
    script = "seq 1 100; until [ -e /go ]; do sleep 0.05; done; seq 101 12000"
    engine.cli("run", "-d", "--name", "web", *options, "busybox", "sh", "-c", script)
    command = [tool("docker"), "logs", "-f", "web"]
    with subprocess.Popen(command, env=engine.environment, stdout=subprocess.PIPE, text=True) as following:
        assert following.stdout is not None
        first = [following.stdout.readline().strip() for _ in range(100)]
        engine.touch_to_exit("web", "/go")
        rest = following.stdout.read().split()
    assert first + rest == [str(number) for number in range(1, 12001)]


def test_the_none_driver_stores_nothing_and_logs_reports_an_error(engine: Engine) -> None:
    run(engine, "none", {}, "echo", "hi")
    status, body = engine.request("GET", "/containers/web/logs?stdout=1")
    assert (status, json.loads(body)["message"]) == (501, "configured logging driver does not support reading")


def test_unknown_drivers_options_and_tags_are_refused_with_dockers_message(engine: Engine) -> None:
    assert "logger: no log driver named 'etwlogs' is registered" in refusal(engine, "--log-driver", "etwlogs")
    assert "unknown log opt 'x' for log driver local" in refusal(engine, "--log-driver", "local", "--log-opt", "x=1")
    message = refusal(engine, "--log-opt", "tag={{.Colour}}")
    assert "failed to create task for container: failed to initialize logging driver: template: log-tag:1:2:" in message
    assert "can't evaluate field Colour in type *logger.Info" in message
    info = engine.json("/info")
    assert info["Plugins"]["Log"] == "awslogs fluentd gcplogs gelf journald json-file local splunk syslog".split()
    assert info["LoggingDriver"] == "json-file"


@pytest.mark.parametrize("network", ["tcp", "udp"])
def test_syslog_gets_every_line_and_docker_logs_reads_the_cache(engine: Engine, network: str) -> None:
    with log_server(socket_in(engine.name, TCP if network == "tcp" else UDP)) as server:
        options = {
            "syslog-address": f"{network}://127.0.0.1:{server.port}",
            "syslog-format": "rfc3164",
            "syslog-facility": "local1",
            "tag": "{{.ImageName}}/{{.Name}}",
        }
        run(engine, "syslog", options, "sh", "-c", "for i in $(seq 1 200); do echo line $i; done; echo bad >&2")
        server.until(lambda server: b"bad" in server.data and b"line 200" in server.data)
    lines = server.data.decode().splitlines()
    assert len(lines) == 201
    form = re.compile(r"<1(42|39)>\w{3} [ \d]\d [\d:]{8} \S+ busybox/web\[\d+\]: (line \d+|bad)")
    assert all(map(form.fullmatch, lines))
    assert [line[-5:] for line in lines if line.startswith("<139>")] == [": bad"]
    assert engine.out("logs", "--tail", "3", "web") in ("line 199\nline 200", "line 198\nline 199\nline 200")
    assert engine.out("inspect", "-f", "{{.LogPath}}", "web") == ""


def test_syslog_over_a_unix_socket(engine: Engine) -> None:
    path = str(engine.root / "syslog.sock")
    with socket.socket(socket.AF_UNIX, UDP) as sock:
        sock.bind(path)
        sock.settimeout(DEADLINE_S)
        run(engine, "syslog", {"syslog-address": f"unixgram://{path}"}, "echo", "hi")
        assert re.fullmatch(rb"<30>\w{3} [ \d]\d [\d:]{8} [0-9a-f]{12}\[\d+\]: hi\n", sock.recv(1000))
    os.unlink(path)


def test_syslog_over_tls_checks_the_server(engine: Engine) -> None:
    cert, context = certificate(engine.root)
    with log_server(socket_in(engine.name, TCP), tls=context) as server:
        address = f"syslog-address=tcp+tls://127.0.0.1:{server.port}"
        message = refusal(engine, "--log-driver", "syslog", "--log-opt", address)
        assert "failed to initialize logging driver: tls: failed to verify certificate: x509:" in message
        options = {"syslog-address": address.partition("=")[2], "syslog-format": "rfc5424"}
        message = refusal(
            engine, "--log-driver", "syslog", "--log-opt", address, "--log-opt", "syslog-tls-ca-cert=/nope"
        )
        assert "could not load the TLS files (/nope): No such file or directory" in message
        relative = f"engine/../{os.path.relpath(cert, ROOT)}"  # only from the engine's working directory
        run(engine, "syslog", {**options, "syslog-tls-ca-cert": relative}, "seq", "1", "500")
        server.until(lambda server: b" - 500\n" in server.data)
    data, texts = server.data, []
    while data:
        size, _, data = data.partition(b" ")
        texts.append(data[: int(size)].split()[-1])
        data = data[int(size) :]
    assert texts == [b"%d" % number for number in range(1, 501)]


def test_gelf_over_udp_and_tcp(engine: Engine) -> None:
    with log_server(socket_in(engine.name, UDP)) as udp, log_server(socket_in(engine.name, TCP)) as tcp:
        address = f"udp://127.0.0.1:{udp.port}"
        options = {"gelf-address": address, "env": "STAGE"}
        run(engine, "gelf", options, "echo", "hi", name="over-udp", flags="-e STAGE=b")
        message = json.loads(zlib.decompress(udp.until(lambda server: server.received)[0], 31))
        assert message["short_message"] == "hi"
        assert (message["_container_name"], message["_image_name"], message["_STAGE"]) == ("over-udp", "busybox", "b")
        assert message["_image_id"] == engine.out("inspect", "-f", "{{.Image}}", "over-udp")
        run(engine, "gelf", {"gelf-address": f"tcp://127.0.0.1:{tcp.port}"}, "seq", "1", "300", name="over-tcp")
        tcp.until(lambda server: server.data.count(b"\0") == 300)
        texts = [json.loads(part)["short_message"] for part in tcp.data.split(b"\0")[:-1]]
        assert texts == [str(number) for number in range(1, 301)]


def acknowledge(data: bytes) -> bytes:
    return b"".join(b"\x81\xa3ack\xb8" + data[m.end() : m.end() + 24] for m in re.finditer(b"\xa5chunk\xb8", data))


def test_fluentd_gets_records_and_acknowledges_them(engine: Engine) -> None:
    with log_server(socket_in(engine.name, TCP), answer=acknowledge) as server:
        options = {"fluentd-address": f"127.0.0.1:{server.port}", "fluentd-request-ack": "true", "tag": "t.{{.Name}}"}
        run(engine, "fluentd", options, "echo", "hi")
        tag, _, record, option = msgspec.msgpack.decode(server.until(lambda server: server.data))
    assert tag == "t.web"
    assert record["log"] == "hi"
    assert record["container_name"] == "/web"
    assert set(option) == {"chunk"}
    assert engine.out("logs", "web") == "hi"


@pytest.mark.slow
def test_an_unreachable_log_server_fails_the_start_unless_the_connection_is_asynchronous(engine: Engine) -> None:
    """As with moby's drivers, which connect before the container starts."""
    with socket_in(engine.name, TCP) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    before = "failed to create task for container: failed to initialize logging driver: "
    message = f"dial tcp {address}: connect: connection refused"
    for driver, option, expected in (
        ("fluentd", f"fluentd-address={address}", message),
        ("syslog", f"syslog-address=tcp://{address}", message),
        ("gelf", f"gelf-address=tcp://{address}", f"gelf: cannot connect to GELF endpoint: {address} {message}"),
        ("syslog", "syslog-address=unix:///no/such", "dial unix /no/such: connect: no such file or directory"),
    ):
        assert before + expected in refusal(engine, "--log-driver", driver, "--log-opt", option)
    run(engine, "fluentd", {"fluentd-address": address, "fluentd-async": "true"}, "echo", "hi")
    assert engine.out("logs", "web") == "hi"
    engine.cli("rm", "web")
    with log_server(socket_in(engine.name, TCP, int(address.rpartition(":")[2]))) as server:
        run(engine, "fluentd", {"fluentd-address": address, "fluentd-async": "true"}, "echo", "later")
        assert b"later" in server.until(lambda server: server.data)


@pytest.mark.slow
def test_a_client_attaches_to_the_next_run_while_the_last_one_waits_for_its_log_server(engine: Engine) -> None:
    with socket_in(engine.name, TCP) as away:
        options = {"fluentd-address": f"127.0.0.1:{away.getsockname()[1]}", "fluentd-async": "true"}
        run(engine, "fluentd", options, "sh", "-c", "echo >>/runs; wc -l </runs")
        assert engine.out("start", "--attach", "web", timeout_s=DEADLINE_S) == "2"


def test_with_the_cache_switched_off_there_is_nothing_to_read(engine: Engine) -> None:
    with log_server(socket_in(engine.name, UDP)) as server:
        address = f"udp://127.0.0.1:{server.port}"
        run(engine, "syslog", {"syslog-address": address, "cache-disabled": "true"}, "echo", "hi")
        done = engine.cli("logs", "web", check=False)
    assert (done.returncode, "configured logging driver does not support reading" in done.stderr) == (1, True)
    assert not list(folder(engine, "web").glob("*.log*"))


def test_the_cache_rotates_as_configured(engine: Engine) -> None:
    with log_server(socket_in(engine.name, UDP)) as server:
        cache = {"cache-max-size": "20k", "cache-max-file": "3", "cache-compress": "false"}
        address = f"udp://127.0.0.1:{server.port}"
        run(engine, "syslog", {"syslog-address": address, **cache}, "seq", "1", "5000")
    assert sorted(path.name for path in folder(engine, "web").glob("*.log*")) == [
        "container-cached.log",
        "container-cached.log.1",
        "container-cached.log.2",
    ]
    assert engine.out("logs", "--tail", "2", "web") == "4999\n5000"


@pytest.mark.slow
def test_a_stalled_log_server_blocks_only_its_own_container(engine: Engine) -> None:
    """In mode blocking the output of that container is not read; non-blocking drops the oldest entries
    instead."""
    with socket_in(engine.name, TCP) as stalled:
        stalled.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        stalled.listen(5)  # the kernel accepts connections, but nothing reads from them
        address = f"tcp://127.0.0.1:{stalled.getsockname()[1]}"
        options = ["--log-driver", "syslog", "--log-opt", f"syslog-address={address}"]
        script = "seq 1 1000000 && touch /finished; sleep 1000"
        engine.cli("run", "-d", "--name", "blocking", *options, "busybox", "sh", "-c", script)
        ring = [*options, "--log-opt", "mode=non-blocking"]
        engine.cli("run", "-d", "--name", "ring", *ring, "busybox", "sh", "-c", script)
        engine.wait_for(lambda: engine.cli("exec", "ring", "test", "-e", "/finished", check=False).returncode == 0)
        assert engine.out("run", "--rm", "busybox", "echo", "free") == "free"
        assert engine.cli("exec", "blocking", "test", "-e", "/finished", check=False).returncode == 1
        engine.cli("rm", "-f", "blocking", "ring")


@pytest.mark.slow
def test_output_survives_a_restart_of_the_server_of_the_engine_and_of_the_copier(engine: Engine) -> None:
    """The current copier connects to a lost server again."""
    port = 0
    script = "n=0; while read x; do n=$((n+1)); echo line $n; done"
    with log_server(socket_in(engine.name, TCP)) as server:
        port = server.port
        address = f"fluentd-address=127.0.0.1:{port}"
        options = ["--log-driver", "fluentd", "--log-opt", address, "--log-opt", "fluentd-retry-wait=100ms"]
        engine.cli("run", "-di", "--name", "web", *options, "busybox", "sh", "-c", script)
        give_line(engine)
        server.until(lambda server: b"line 1" in server.data)
    give_line(engine)
    engine.wait_for(lambda: "line 2" in engine.out("logs", "web"))
    kill_copier(engine)
    with log_server(socket_in(engine.name, TCP, port)) as server:
        server.until(lambda server: b"line 2" in server.data)
        engine.kill()
        engine.start()
        give_line(engine)
        server.until(lambda server: b"line 3" in server.data)
        kill_copier(engine)
        give_line(engine)
        server.until(lambda server: b"line 4" in server.data)
    assert engine.out("logs", "web").split("\n") == [f"line {number}" for number in range(1, 5)]


@pytest.fixture
def defaulting() -> Iterator[Engine]:
    """An engine with another default driver."""
    engine = Engine("--log-driver", "local", "--log-opt", "tag={{.Name}}", "--log-opt", "max-size=1m")
    try:
        engine.start()
        engine.load_busybox()
        yield engine
    finally:
        engine.close()


@pytest.mark.slow
def test_the_daemons_default_driver_and_options_are_used(defaulting: Engine) -> None:
    engine = defaulting
    assert engine.json("/info")["LoggingDriver"] == "local"
    engine.cli("run", "--name", "web", "busybox", "echo", "hi")
    assert engine.out("logs", "--details", "web") == "tag=web hi"
    config = json.loads(engine.out("inspect", "-f", "{{json .HostConfig.LogConfig}}", "web"))
    assert config == {"Type": "local", "Config": {"tag": "{{.Name}}", "max-size": "1m"}}
    engine.cli("run", "--name", "other", "--log-driver", "json-file", "busybox", "echo", "hi")
    assert json.loads(engine.out("inspect", "-f", "{{json .HostConfig.LogConfig.Config}}", "other")) == {}


@pytest.mark.guest
@pytest.mark.skipif(not os.path.exists("/run/systemd/journal/socket"), reason="needs a host with a journal")
def test_the_journal_finds_a_containers_lines_by_its_name(engine: Engine) -> None:
    name = f"boat-{engine.name}"
    script = "echo out; echo err >&2; head -c 20000 /dev/zero | tr '\\0' x; echo"
    run(engine, "journald", {"tag": "fleet/{{.Name}}"}, "sh", "-c", script, name=name)

    def read_entries() -> list[dict[str, str]]:
        done = subprocess.run(
            ["journalctl", "-o", "json", "--all", f"CONTAINER_NAME={name}"], capture_output=True, text=True, check=True
        )
        entries = [json.loads(line) for line in done.stdout.splitlines()]
        return entries if len(entries) == 4 else []

    entries = sorted(engine.wait_for(read_entries), key=lambda entry: int(entry["CONTAINER_LOG_ORDINAL"]))
    priorities = {entry["MESSAGE"]: entry["PRIORITY"] for entry in entries if len(entry["MESSAGE"]) < 10}
    assert priorities == {"out": "6", "err": "3"}
    first, last = [entry for entry in entries if "CONTAINER_PARTIAL_ID" in entry]
    assert (len(first["MESSAGE"]), len(last["MESSAGE"])) == (16384, 3616)
    assert (first["CONTAINER_PARTIAL_LAST"], last["CONTAINER_PARTIAL_LAST"]) == ("false", "true")
    assert {entry["SYSLOG_IDENTIFIER"] for entry in entries} == {f"fleet/{name}"}
    assert {entry["IMAGE_NAME"] for entry in entries} == {"busybox"}
    assert {entry["CONTAINER_ID_FULL"][:12] for entry in entries} == {entries[0]["CONTAINER_ID"]}
    assert "out" in engine.out("logs", name)


def test_the_stop_of_an_exited_task_of_nomad_leaves_time_to_read_its_log(engine: Engine) -> None:
    run(engine, "json-file", {}, "echo", "result", flags="--label=com.hashicorp.nomad.alloc_id=1")
    began_at = time.monotonic()
    assert engine.request("POST", "/containers/web/stop")[0] == 304
    assert time.monotonic() - began_at >= NOMAD_READER_S
