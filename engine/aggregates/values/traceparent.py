"""The header `traceparent`. Source: W3C Trace Context."""

from __future__ import annotations

import re

EXPORT_SPANS = "/opentelemetry.proto.collector.trace.v1.TraceService/Export"
"""OTLP's method in gRPC."""
_HEADER = r"[0-9a-f]{2}-(?!0{32})(?P<trace>[0-9a-f]{32})-(?!0{16})(?P<span>[0-9a-f]{16})-(?P<flags>[0-9a-f]{2})"


def traceparent(text: str) -> re.Match[str] | None:
    """Return the groups `trace`, `span` and `flags` in hex, or None for an invalid header."""
    return re.match(_HEADER, text) if text else None
