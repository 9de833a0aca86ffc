"""Converts progress and errors to messages of BuildKit's protocol. Pure."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from engine.aggregates.decider import Reason, Rejected
from engine.build import messages as m
from engine.build.dockerfile.interface import DockerfileError, UnsupportedError
from engine.build.graph import Range, SourceFile
from engine.build.wire import encode
from engine.errors import Fault, PortError
from engine.http2 import grpc
from engine.http2.grpc import Status
from engine.reactors.build.progress import Item, Output, Transferred, VertexShown, Warned

SOURCE_DETAIL = "github.com/moby/buildkit/errdefs.Source+json"
_MISSING = (Fault.NOT_IMPLEMENTED,)


def status_response(batch: Sequence[Item]) -> m.StatusResponse:
    """Return the changes in one message."""
    latest = {(item.digest, item.started_at): item for item in batch if isinstance(item, VertexShown)}
    return m.StatusResponse(
        vertexes=tuple(map(_vertex, latest.values())),
        statuses=tuple(_transfer(item) for item in batch if isinstance(item, Transferred)),
        logs=tuple(_output(item) for item in batch if isinstance(item, Output)),
        warnings=tuple(_warning(item) for item in batch if isinstance(item, Warned)),
    )


def _vertex(item: VertexShown) -> m.Vertex:
    return m.Vertex(
        digest=item.digest,
        inputs=item.inputs,
        name=item.name,
        cached=item.cached,
        started=m.time_of(item.started_at),
        completed=m.time_of(item.completed_at),
        error=item.error,
    )


def _transfer(item: Transferred) -> m.VertexStatus:
    return m.VertexStatus(
        id=item.id,
        vertex=item.vertex,
        current=item.current,
        total=item.total,
        timestamp=m.time_of(item.at),
        started=m.time_of(item.started_at),
        completed=m.time_of(item.completed_at),
    )


def _output(item: Output) -> m.VertexLog:
    return m.VertexLog(vertex=item.vertex, timestamp=m.time_of(item.at), stream=item.stream, message=item.data)


def _warning(item: Warned) -> m.VertexWarning:
    warning = item.warning
    return m.VertexWarning(
        vertex=item.vertex,
        level=item.level,
        short=warning.short.encode(),
        detail=(warning.detail.encode(),) if warning.detail else (),
        url=warning.url,
        info=warning.file,
        ranges=warning.ranges,
    )


def status_of_failure(error: Rejected | PortError) -> Status:
    """Include the positions in the Dockerfile, of which clients show an excerpt."""
    missing = error.reason is Reason.NOT_IMPLEMENTED if isinstance(error, Rejected) else error.fault in _MISSING
    code = grpc.UNIMPLEMENTED if missing else grpc.UNKNOWN
    details: tuple[m.Detail, ...] = ()
    if isinstance(error, DockerfileError) and error.file is not None:
        details = tuple(_place(error.file, ranges) for ranges in error.ranges)
    if isinstance(error, UnsupportedError):
        kind = f"github.com/moby/buildkit/errdefs.{error.kind}+json"
        details = (m.Detail(type_url=kind, value=msgspec.json.encode({"name": error.name})),)
    failure = m.Failure(code=code, message=error.message, details=details)
    return Status(code, error.message, encode(failure) if details else b"")


def _place(file: SourceFile, ranges: Sequence[Range]) -> m.Detail:
    """BuildKit's typed errors are JSON inside protobuf."""

    def position(line: int, character: int) -> dict[str, int]:
        return {name: value for name, value in (("line", line), ("character", character)) if value}

    found = {
        "info": {"filename": file.filename, "data": file.data, "language": file.language},
        "ranges": [
            {
                "start": position(each.start.line, each.start.character),
                "end": position(each.end.line, each.end.character),
            }
            for each in ranges
        ],
    }
    return m.Detail(type_url=SOURCE_DETAIL, value=msgspec.json.encode(found))
