"""The header `traceparent`. Source: W3C Trace Context."""

from engine.lib.gocompat import regexp

EXPORT_SPANS = "/opentelemetry.proto.collector.trace.v1.TraceService/Export"
"""OTLP's method in gRPC."""
_HEADER = r"[0-9a-f]{2}-(?P<trace>[0-9a-f]{32})-(?P<span>[0-9a-f]{16})-(?P<flags>[0-9a-f]{2})"


def traceparent(text: str) -> regexp.Match | None:
    """Parse the value of a W3C `traceparent` header, or return None if it is invalid.

    The match has the groups `trace`, `span` and `flags`, all in hexadecimal. Any text after the flags is ignored.
    """
    match = regexp.match(_HEADER, text) if text else None
    return match if match and int(match["trace"], 16) and int(match["span"], 16) else None
