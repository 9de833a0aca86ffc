"""What other systems learn about an engine: metrics, health, traces, webhooks, named cursors."""

import contextlib
import gzip
import hmac
import json
import re
from collections.abc import Iterator

import pytest
import trio

from engine.daemon.monitoring import otlp
from engine.lib.errors import DriverError
from engine.lib.rpc import grpc
from engine.lib.rpc.http2 import Connection
from engine.lib.rpc.messages import decode
from engine.lib.rpc.proto.otlp_pb2 import ExportRequest, Span
from engine.lib.rpc.proto.pprof_pb2 import Profile
from tests.support.clients.buildx import install_buildx
from tests.support.engine import ROOT, Engine, running_engine
from tests.support.plugins.servers import Stub, connected, exchange, socket_beside

pytestmark = pytest.mark.root
RECEIVER = Stub(traces=lambda _: {}, hook=lambda _: {})
HOOK = {"name": "pager", "url": "http://127.0.0.1:4318/hook", "filters": {"type": ["volume"]}, "secret": "sesame"}


class Traced(Engine):
    @property
    def process_environment(self) -> dict[str, str]:
        return {**super().process_environment, "OTEL_EXPORTER_OTLP_ENDPOINT": "http://127.0.0.1:4318", "no_proxy": "*"}


@pytest.fixture(scope="module")
def module_engine(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Engine]:
    config = tmp_path_factory.mktemp("monitoring") / "daemon.json"
    with contextlib.closing(Traced(f"--config-file={config}")) as engine:
        hooks = [HOOK, {"name": "file", "url": f"file://{engine.root}/events", "filters": HOOK["filters"]}]
        config.write_text(json.dumps({"metrics-addr": ":9323", "webhooks": hooks, "debug": True}))
        listener = socket_beside(engine)
        listener.bind(("127.0.0.1", 4318))
        with RECEIVER.serving(listener):
            engine.start()
            engine.load_busybox()
            yield engine


def scraped(engine: Engine, path: str = "/metrics") -> str:
    return exchange(connected(engine, 9323), f"GET {path} HTTP/1.0\r\nHost: node7\r\n\r\n".encode()).decode()


def test_the_actions_include_those_that_the_engine_does_by_itself() -> None:
    """Docker's guide to Prometheus draws the network actions while it runs a container."""
    with running_engine("--metrics-addr=:9323") as engine:
        assert 'builder_builds_failed_total{reason="build_canceled"} 0.0' in scraped(engine)
        engine.cli("run", "--rm", "busybox", "true")
        engine.cli("run", "-d", "--restart=on-failure:2", "busybox", "false")
        counts = {"container": {"start": 4, "delete": 1}, "network": {"allocate": 4, "connect": 4, "release": 4}}
        for kind, actions in counts.items():
            for action, count in actions.items():
                line = f'engine_daemon_{kind}_actions_seconds_count{{action="{action}"}} {count}.0'
                engine.wait_for(lambda: line in scraped(engine))


def test_metrics_count_what_happened_and_the_dashboard_uses_them(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DOCKER_BUILDKIT", "0")  # also on a machine that has buildx
    engine.cli("run", "-d", "--health-cmd", "false", "--health-interval", "50ms", "busybox", "sleep", "1000")
    engine.cli("build", "-", data="FROM busybox\nRUN false\n", check=False)
    engine.cli("build", "-", data="FROM busybox\nWALK\n", check=False)
    for line in (
        'builder_builds_failed_total{reason="unknown_instruction_error"} 1.0',
        'engine_daemon_container_states_containers{state="running"} 1.0',
        'engine_daemon_container_actions_seconds_count{action="start"} 1.0',
        'ishmael_log_events_total{name="container.started"} 1.0',
        'builder_builds_failed_total{reason="error_processing_commands_error"} 1.0',
        'ishmael_log_events_total{name="daemon.started"} 1.0',
        "ishmael_containers_unhealthy 1.0",
    ):
        engine.wait_for(lambda: line in scraped(engine))
    text = scraped(engine)
    for name in (
        "daemon_events_total",
        "health_checks_failed_total",
        "commit_seconds_count",
        "triggered_total",
        "start_duration_seconds_count",
    ):
        assert re.search(rf"{name} [1-9]", text), name
    used = re.findall(r"(?:ishmael|engine|process)_\w+", (ROOT / "deploy/grafana.json").read_text())
    assert [name for name in used if f"\n{name}" not in text] == []


def test_the_metrics_address_serves_health_but_not_the_api(engine: Engine) -> None:
    with contextlib.ExitStack() as silent:
        for _ in range(200):
            silent.enter_context(connected(engine, 9323))
        engine.wait_for(lambda: '"Healthy":true' in scraped(engine, "/health"))
        engine.wait_for(lambda: engine.json("/info")["NFd"] < 200)
    engine.wait_for(lambda: "404" in scraped(engine, "/containers/json"))


def test_debug_pages_show_tasks_and_memory(engine: Engine) -> None:
    assert b"task log writer" in engine.request("GET", "/debug/pprof/goroutine")[1]
    assert engine.json("/debug/vars")["memstats"]["max_rss_bytes"] > 1 << 20
    for page, unit in (("profile", "nanoseconds"), ("heap", "bytes")):
        profile = decode(gzip.decompress(engine.request("GET", f"/debug/pprof/{page}?seconds=1")[1]), Profile)
        assert (profile.texts[0], profile.texts[profile.kind.unit]) == ("", unit)
    assert engine.request("GET", "/debug/pprof/mutex")[0] == 501


def spans() -> list[Span]:
    sources = [source for request in RECEIVER.asked("traces") for source in decode(request, ExportRequest).resources]
    return [span for source in sources for scope in source.scopes for span in scope.spans]


def test_a_build_has_a_span_for_each_step(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DOCKER_BUILDKIT", "0")
    engine.cli("build", "-", data="FROM busybox\nRUN echo traced\nRUN exit 7\n", check=False)
    (failed,) = engine.wait_for(lambda: [span for span in spans() if "exit 7" in span.name])
    (done,) = (span for span in spans() if "echo traced" in span.name)
    (build,) = engine.wait_for(lambda: [span for span in spans() if span.span_id == done.parent_id == failed.parent_id])
    assert (done.status.code, failed.status, build.status) == (0, otlp.FAILED, otlp.FAILED)


@pytest.mark.slow
def test_the_spans_of_buildx_are_passed_on_in_the_trace_of_its_build(engine: Engine) -> None:
    install_buildx(engine)
    engine.cli("buildx", "build", "-", data="FROM busybox\nRUN echo joined\n")
    step = engine.wait_for(lambda: [span for span in spans() if "echo joined" in span.name])[0]
    engine.wait_for(lambda: [span for span in spans() if span.trace_id == step.trace_id and "moby." in span.name])


async def test_spans_can_be_sent_by_grpc() -> None:
    calls = []

    async def export(call: grpc.Call) -> bytes:
        calls.append((await call.messages.one(), call.metadata["key"]))
        return b""

    async def serve(stream: trio.SocketStream) -> None:
        await Connection(stream, grpc.server({} if calls else {otlp.EXPORT_SPANS: export}, pytest.fail)).run()

    (listener,) = await trio.open_tcp_listeners(0, host="127.0.0.1")
    variables = {"OTEL_EXPORTER_OTLP_PROTOCOL": "grpc", "OTEL_EXPORTER_OTLP_TRACES_HEADERS": "Key=a%20b"}
    collector = otlp.Collector(f"http://127.0.0.1:{listener.socket.getsockname()[1]}", variables)
    async with trio.open_nursery() as nursery:
        await nursery.start(trio.serve_listeners, serve, [listener])
        await collector.export(b"spans")
        with pytest.raises(DriverError, match="refused"):
            await collector.export(b"spans")
        nursery.cancel_scope.cancel()
    assert calls == [(b"spans", "a b")]


def test_a_request_continues_the_trace_of_its_client(engine: Engine) -> None:
    trace, parent = "ab" * 16, "cd" * 8
    engine.request("POST", "/containers/create", {"Image": "busybox"}, traceparent=f"00-{trace}-{parent}-01")
    (span,) = engine.wait_for(lambda: [span for span in spans() if span.trace_id.hex() == trace])
    assert (span.name, span.parent_id.hex()) == ("POST /containers/create", parent)
    assert "created as" in engine.replay("log", "--correlation", trace).stdout


def test_webhooks_and_cursors_lose_nothing_in_an_outage_and_a_crash(engine: Engine) -> None:
    actor_ids: list[str] = []

    def take(batch: list[dict]) -> None:
        signature = hmac.new(b"sesame", json.dumps(batch, separators=(",", ":")).encode(), "sha256").hexdigest()
        assert RECEIVER.headers["X-Hub-Signature-256"] == f"sha256={signature}"
        actor_ids.extend(message["Actor"]["ID"] for message in batch)

    def unread() -> dict:
        with engine.answering("GET", '/events?cursor=mine&filters={"type":["volume"]}') as stream:
            return json.loads(stream.readline())

    assert engine.request("GET", "/events?cursor=mine")[0] == 404
    assert engine.request("PUT", "/cursors/mine")[0] == 200
    RECEIVER.methods["hook"] = lambda _: b"HTTP/1.0 503 Later\r\n\r\n"
    for name in ("one", "two"):
        engine.post("/volumes/create", {"Name": name})
    engine.wait_for(lambda: RECEIVER.asked("hook"))
    engine.request("PUT", f"/cursors/mine?after={unread()['cursor']}")
    assert engine.request("DELETE", "/cursors/webhook.pager")[0] == 403
    engine.kill()
    RECEIVER.methods["hook"] = take
    engine.start()
    engine.wait_for(lambda: actor_ids[-2:] == ["one", "two"])
    engine.wait_for(lambda: any('"ID":"two"' in file.read_text() for file in engine.root.glob("events")))
    assert unread()["Actor"]["ID"] == "two"
    assert [engine.request("DELETE", "/cursors/mine")[0] for _ in range(2)] == [204, 404]
