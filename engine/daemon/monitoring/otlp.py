"""OTLP for traces: the export of spans over HTTP or gRPC.

Source: opentelemetry-proto, trace/v1/trace.proto and docs/specification.md.
"""

from collections.abc import Mapping
from typing import cast
from urllib.parse import unquote, urlsplit

import httpx
import trio

from engine.aggregates.values.traceparent import EXPORT_SPANS
from engine.daemon.monitoring.posting import DEADLINE_S, post
from engine.lib.errors import DriverError, ungrouped
from engine.lib.rpc import grpc
from engine.lib.rpc.http2 import ByteStream, Connection, StreamClosedError
from engine.lib.rpc.proto.otlp_pb2 import Status, Value
from engine.lib.sockets.http_transport import HttpTransport
from engine.lib.tls.contexts import client_context
from engine.lib.tls.stream import TlsStream

INTERNAL = 1
SERVER = 2
FAILED = Status(code=2)


def attributes(values: Mapping[str, str | int]) -> dict[str, Value]:
    return {
        key: Value(number=value) if isinstance(value, int) else Value(text=value)
        for key, value in values.items()
        if value
    }


def pairs(text: str) -> dict[str, str]:
    """Parse the value of an OpenTelemetry environment variable that has the form `a=b,c=d`."""
    parts = (pair.partition("=") for pair in text.split(","))
    return {key.strip(): unquote(value.strip()) for key, _, value in parts if value}


class Collector:
    """The client of an OpenTelemetry collector, configured by the `OTEL_EXPORTER_OTLP_*` variables.

    Raises:
        OSError: A certificate or key cannot be read.
    """

    def __init__(self, url: str, environment: Mapping[str, str]) -> None:
        def setting(name: str) -> str:
            return environment.get(
                f"OTEL_EXPORTER_OTLP_TRACES_{name}", environment.get(f"OTEL_EXPORTER_OTLP_{name}", "")
            )

        self._url = url
        self._headers = pairs(setting("HEADERS"))
        self._is_grpc = setting("PROTOCOL") == "grpc"
        self._tls = client_context(setting("CERTIFICATE") or None)
        if setting("CLIENT_CERTIFICATE"):
            self._tls.load_cert_chain(setting("CLIENT_CERTIFICATE"), setting("CLIENT_KEY") or None, password="")

    async def export(self, request: bytes) -> None:
        """Send an encoded ExportRequest.

        Raises:
            DriverError: The collector refused it, or did not answer.
        """
        if not self._is_grpc:
            async with httpx.AsyncClient(transport=HttpTransport(self._tls)) as client:
                await post(client, self._url, request, {**self._headers, "Content-Type": "application/x-protobuf"})
            return
        try:
            with trio.fail_after(DEADLINE_S), ungrouped():
                await self._call(request)
        except (OSError, ValueError, trio.BrokenResourceError, trio.TooSlowError) as error:
            raise DriverError("export", f"the receiver did not answer ({type(error).__name__})") from error

    async def _call(self, request: bytes) -> None:
        url = urlsplit(self._url)
        is_secure = url.scheme == "https"
        async with await trio.open_tcp_stream(
            url.hostname or "", url.port or (443 if is_secure else 4317)
        ) as tcp_stream:
            self._tls.set_alpn_protocols(["h2"])
            stream: trio.abc.Stream = tcp_stream
            if is_secure:
                stream = TlsStream(tcp_stream, self._tls, server_hostname=url.hostname)
                await stream.do_handshake()
            caller = grpc.Caller(Connection(cast(ByteStream, stream)), url.scheme, url.netloc)
            async with trio.open_nursery() as nursery:
                await nursery.start(caller.connection.run)
                try:
                    await caller.call(
                        EXPORT_SPANS, request, tuple((key.lower(), value) for key, value in self._headers.items())
                    )
                except (grpc.Status, StreamClosedError) as error:
                    raise DriverError("export", f"the receiver refused: {error!s:.200}") from error
                nursery.cancel_scope.cancel()
