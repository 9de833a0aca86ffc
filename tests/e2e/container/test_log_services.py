"""The drivers awslogs, gcplogs and splunk, against one stub of the three services behind TLS."""

import contextlib
import gzip
import json
import os
import shutil
import signal
import ssl
import subprocess
import threading
from collections.abc import Iterator

import pytest

from tests.support.commands.containers import shippers
from tests.support.commands.errors import refusal
from tests.support.engine import Engine
from tests.support.plugins.servers import Stub, socket_beside

pytestmark = [pytest.mark.root, pytest.mark.slow]
CLOUD = Stub(token=lambda _: {"access_token": "granted", "expires_in": 3600}, PutLogEvents=lambda _: {})
URL = "https://logging.googleapis.com"
COLLECT = "0"
"""The end of the collector's path."""


class InCloud(Engine):
    @property
    def process_environment(self) -> dict[str, str]:
        authorities = dict.fromkeys(("AWS_CA_BUNDLE", "REQUESTS_CA_BUNDLE"), f"{self.root}/cert")
        keys = {"AWS_ACCESS_KEY_ID": "AKID", "AWS_SECRET_ACCESS_KEY": "x", "AWS_REGION": "eu-north-1", "no_proxy": "*"}
        return {
            **super().process_environment,
            **authorities,
            **keys,
            "GCE_METADATA_HOST": "127.0.0.1:1",
            "GOOGLE_APPLICATION_CREDENTIALS": f"{self.root}/account",
        }


@pytest.fixture(scope="module")
def module_engine() -> Iterator[Engine]:
    with contextlib.closing(InCloud()) as engine:
        root, name = engine.root, URL.removeprefix("https://")
        command = (
            f"openssl req -x509 -newkey rsa -nodes -keyout key -out cert -subj /CN=a -addext subjectAltName=DNS:{name}"
        )
        subprocess.run(command.split(), cwd=root, check=True, capture_output=True)
        account = {"type": "service_account", "client_email": "a@b", "project_id": "a", "token_uri": f"{URL}/token"}
        (root / "account").write_text(json.dumps({**account, "private_key": (root / "key").read_text()}))
        (root / "hosts").write_text(f"127.0.0.1 {name}\n")
        engine.covers["/etc/hosts"] = root / "hosts"
        tls, listener = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), socket_beside(engine)
        tls.load_cert_chain(root / "cert", root / "key")
        listener.bind(("127.0.0.1", 443))
        with CLOUD.serving(tls.wrap_socket(listener, server_side=True)):
            engine.start()
            engine.load_busybox()
            yield engine
        for path in engine.exec_root.glob("logs-*"):
            path.unlink()
        engine.wait_for(lambda: not shippers(engine), 60)


def run(driver: str, script: str, *options: str) -> tuple[str, ...]:
    named = (f"--log-opt={'gcp' if driver == 'gcplogs' else driver}-{option}" for option in options)
    return ("run", "-d", f"--log-driver={driver}", *named, "busybox", "sh", "-c", script)


def test_splunk_gets_every_line_although_engine_and_shipper_die(engine: Engine) -> None:
    events, refused, is_up = [], threading.Event(), threading.Event()

    def collect(body: bytes | None) -> bytes | None:
        if body and not is_up.is_set():
            refused.set()
            return b"HTTP/1.0 503 Busy\r\n\r\n"
        return events.extend(json.loads(b"[%s]" % gzip.decompress(body or b"").replace(b"}{", b"},{")))

    CLOUD.methods[COLLECT] = collect
    options = ("url=https://127.0.0.1", "token=open-sesame", "format=json", "gzip=1", f"capath={engine.root}/cert")
    assert "splunk-token is expected" in refusal(engine, *run("splunk", "true", options[0]))
    assert "certificate verify failed" in refusal(engine, *run("splunk", "true", *options))
    container_id = engine.out(
        *run("splunk", "seq 3000; echo end; sleep 999", *options, "caname=logging.googleapis.com")
    )
    assert (
        engine.json(f"/containers/{container_id}/json")["HostConfig"]["LogConfig"]["Config"]["splunk-token"]
        == "open-sesame"
    )
    assert refused.wait(60)
    engine.kill()
    for pid in shippers(engine):
        with contextlib.suppress(ProcessLookupError):  # The one for the first, refused start may be idle and end.
            os.kill(pid, signal.SIGKILL)
    is_up.set()
    try:
        engine.wait_for(lambda: any(event["event"]["line"] == "end" for event in events), 60)
    finally:
        engine.start()
    assert list(dict.fromkeys(event["event"]["line"] for event in events)) == [*range(1, 3001), "end"]
    assert events[0]["event"] == {"line": 1, "source": "stdout", "tag": container_id[:12]}
    assert CLOUD.headers["Authorization"] == "Splunk open-sesame"
    assert "open-sesame" not in engine.replay("export").stdout
    assert engine.out("logs", "--tail=1", container_id) == "end"


def test_the_shipper_sees_an_authority_that_is_created_or_replaced_later(engine: Engine) -> None:
    CLOUD.methods[COLLECT] = lambda _: None
    authority = engine.root / "authority"
    options = (f"url={URL}", "token=a", f"capath={authority}")
    assert "No such file" in refusal(engine, *run("splunk", "true", *options))
    authority.write_text("no certificate")
    assert "no certificate" in refusal(engine, *run("splunk", "true", *options))
    shutil.copy(engine.root / "cert", engine.root / "new").replace(authority)
    engine.wait_for(lambda: engine.cli(*run("splunk", "true", *options), check=False).returncode == 0)


def test_awslogs_creates_its_group_and_joins_lines(engine: Engine) -> None:
    missing = b'HTTP/1.0 400 No\r\n\r\n{"__type": "ResourceNotFoundException"}'
    CLOUD.methods["CreateLogStream"] = lambda _: {} if CLOUD.asked("CreateLogGroup") else missing
    CLOUD.methods["CreateLogGroup"] = lambda _: {}
    options = (f"endpoint={URL}", "group=shop", "datetime-format=^%b %d", "force-flush-interval-seconds=600")
    assert "failed to create Cloudwatch log stream" in refusal(engine, *run("awslogs", "true", *options))
    container_id = engine.out(
        *run("awslogs", r"printf 'May 01 a\n b\nMay 02 %40000s\n' c", *options, "create-group=true")
    )
    (put,) = engine.wait_for(lambda: CLOUD.asked("PutLogEvents"))
    assert (put["logGroupName"], put["logStreamName"]) == ("shop", container_id)
    assert [event["message"] for event in put["logEvents"]] == ["May 01 a\n b\n", f"May 02 {'c':>40000}\n"]
    assert "/eu-north-1/logs/aws4_request" in CLOUD.headers["Authorization"]


def test_gcplogs_writes_entries_as_a_service_account(engine: Engine) -> None:
    assert "No project was specified" in refusal(engine, *run("gcplogs", "true"))
    assert "unable to connect or authenticate" in refusal(engine, *run("gcplogs", "true", "project=shop"))
    CLOUD.methods["entries:write"] = lambda _: {}
    container_id = engine.out(*run("gcplogs", "echo hello", "project=shop", "meta-zone=north", "meta-id=7"))
    (write,) = engine.wait_for(
        lambda: [request for request in CLOUD.asked("entries:write") if "ping" not in request["logName"]]
    )
    assert write["resource"] == {"type": "gce_instance", "labels": {"instance_id": "7", "zone": "north"}}
    payload = write["entries"][0]["jsonPayload"]
    assert (payload["message"], payload["container"]["id"]) == ("hello", container_id)
    assert CLOUD.headers["authorization"] == "Bearer granted"


def test_large_attributes_make_batches_shorter(engine: Engine) -> None:
    batches: list[int] = []
    CLOUD.methods[COLLECT] = lambda body: batches.append(gzip.decompress(body or b"").count(b'"line"'))
    command, *arguments = run(
        "splunk", "seq 200; sleep 999", f"url={URL}", "token=a", "gzip=1", f"capath={engine.root}/cert"
    )
    engine.cli(command, f"--label=large={'x' * 100_000}", "--log-opt=labels=large", *arguments)
    engine.wait_for(lambda: sum(batches) >= 200, 60)
    assert max(batches) * 100_000 < 4 << 20
