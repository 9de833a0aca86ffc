"""Converts progress and errors to messages of BuildKit's protocol. Pure."""

from collections.abc import Sequence
from contextlib import suppress
from itertools import accumulate

import msgspec
from google.protobuf import any_pb2

from engine.builder.documents.redaction import shortened
from engine.builder.progress import Item, VertexOutput, VertexState, VertexTransfer, VertexWarning
from engine.formats.dockerfile.interface import DockerfileError, UnsupportedError
from engine.formats.llb.graph import Excerpt, Range, SourceFile
from engine.formats.llb.operations import Exec, Mount, Process
from engine.formats.llb.source_policy import DENY, PolicyDeniedError
from engine.lib.errors import DriverError, ErrorKind, Reason, Rejected
from engine.lib.printable import printable_lines
from engine.lib.rpc import grpc
from engine.lib.rpc.grpc import Status
from engine.lib.rpc.messages import decode, encode, timestamp, to_message, valid_text
from engine.lib.rpc.proto import buildkit_pb2 as pb
from engine.lib.rpc.proto import llb_pb2

SOURCE_DETAIL = "github.com/moby/buildkit/errdefs.Source+json"
STEP_DETAIL = "github.com/moby/buildkit/errdefs.Solve+json"
DECISION_DETAIL = "github.com/moby/buildkit/policysession.DecisionResponse+json"
_EXCERPT_BYTES_MAX = 256 << 10
"""The size of the excerpts for all positions of an error together. Each carries a copy of its file."""
_MISSING = (ErrorKind.NOT_IMPLEMENTED,)


def status_response(batch: Sequence[Item]) -> pb.StatusResponse:
    """Return the changes in one message."""
    latest = {(item.digest, item.started_at): item for item in batch if isinstance(item, VertexState)}
    return pb.StatusResponse(
        vertexes=tuple(map(_vertex, latest.values())),
        statuses=tuple(_transfer(item) for item in batch if isinstance(item, VertexTransfer)),
        logs=tuple(_output(item) for item in batch if isinstance(item, VertexOutput)),
        warnings=tuple(_warning(item) for item in batch if isinstance(item, VertexWarning)),
    )


def _vertex(item: VertexState) -> pb.Vertex:
    return pb.Vertex(
        digest=item.digest,
        inputs=item.inputs,
        name=printable_lines(valid_text(item.name)),
        cached=item.cached,
        started=timestamp(item.started_at),
        completed=timestamp(item.completed_at),
        error=printable_lines(valid_text(item.error)),
        progress_group=None if item.group is None else to_message(item.group, llb_pb2.ProgressGroup),
    )


def _transfer(item: VertexTransfer) -> pb.VertexStatus:
    return pb.VertexStatus(
        id=valid_text(item.id),
        vertex=item.vertex,
        name=item.action,
        current=item.current,
        total=item.total,
        timestamp=timestamp(item.at),
        started=timestamp(item.started_at),
        completed=timestamp(item.completed_at),
    )


def _output(item: VertexOutput) -> pb.VertexLog:
    return pb.VertexLog(vertex=item.vertex, timestamp=timestamp(item.at), stream=item.stream, message=item.data)


def _warning(item: VertexWarning) -> pb.VertexWarning:
    warning = item.warning
    return pb.VertexWarning(
        vertex=item.vertex,
        level=item.level,
        short=printable_lines(warning.short).encode(),
        detail=printable_lines(warning.detail).encode().splitlines(),
        url=printable_lines(warning.url),
        info=to_message(warning.file, llb_pb2.SourceFile) if warning.file else None,
        ranges=[to_message(span, llb_pb2.Range) for span in warning.ranges],
    )


def status_of_failure(error: Rejected | DriverError, excerpts: Sequence[Excerpt] = (), step: bytes = b"") -> Status:
    """Return the status for an error, with the details that clients read.

    Args:
        error: Why the call failed.
        excerpts: The source positions of the vertex that has failed. An error in a Dockerfile has its own.
        step: The result of `step_detail`, for a client that may enter the failed step.
    """
    missing = error.reason is Reason.NOT_IMPLEMENTED if isinstance(error, Rejected) else error.kind in _MISSING
    code = grpc.UNIMPLEMENTED if missing and not excerpts else grpc.UNKNOWN
    if isinstance(error, DockerfileError) and error.file is not None:
        excerpts = [Excerpt(error.file, ranges) for ranges in error.ranges]
    sizes = accumulate(len(excerpt.file.data) for excerpt in excerpts)
    details = [
        _source_detail(excerpt.file, excerpt.ranges)
        for excerpt, size in zip(excerpts, sizes, strict=True)
        if size <= _EXCERPT_BYTES_MAX
    ]
    if 0 < len(step) <= _EXCERPT_BYTES_MAX:
        details.append(any_pb2.Any(type_url=STEP_DETAIL, value=step))
    if isinstance(error, UnsupportedError):
        kind = f"github.com/moby/buildkit/errdefs.{error.kind}+json"
        details.append(any_pb2.Any(type_url=kind, value=msgspec.json.encode({"name": error.name})))
    if isinstance(error, PolicyDeniedError):
        decision = {"action": DENY, "denyMessages": [{"message": reason} for reason in error.reasons]}
        details.append(any_pb2.Any(type_url=DECISION_DETAIL, value=msgspec.json.encode(decision)))
    message = shortened(error.message)
    failure = pb.Failure(code=code, message=printable_lines(valid_text(message)), details=details)
    return Status(code, message, encode(failure) if details else b"")


def step_detail(operation: Exec, before: Sequence[str], after: Sequence[str]) -> bytes:
    """Describe a failed process, with a reference to the files of each mount before and after it; "" for none.

    It has only the fields from which a client can make a container, under the names of BuildKit's ops.proto.
    """
    process = operation.process or Process()
    meta = {"args": process.args, "env": process.env, "cwd": process.cwd, "user": process.user}
    fields = {"meta": meta, "mounts": list(map(_mount_detail, operation.mounts)), "network": operation.network}
    return msgspec.json.encode({"inputIDs": before, "mountIDs": after, "op": {"exec": fields}})


def _mount_detail(mount: Mount) -> dict[str, object]:
    detail: dict[str, object] = {
        "selector": mount.selector,
        "dest": mount.dest,
        "readonly": mount.readonly,
        "mountType": mount.type,
    }
    for name, options in (("cacheOpt", mount.cache), ("secretOpt", mount.secret), ("SSHOpt", mount.ssh)):
        if options is not None:
            fields = msgspec.structs.asdict(options)
            detail[name] = {"ID": fields.pop("id"), **fields}
    return detail


def _source_detail(file: SourceFile, ranges: Sequence[Range]) -> any_pb2.Any:
    """BuildKit's typed errors are JSON inside protobuf."""

    def position(line: int, character: int) -> dict[str, int]:
        return {name: value for name, value in (("line", line), ("character", character)) if value}

    info: dict[str, object] = {"filename": file.filename, "data": file.data, "language": file.language}
    if file.definition:
        with suppress(ValueError):
            info["definition"] = {"def": list(decode(file.definition, llb_pb2.Definition).operations)}
    detail = {
        "info": info,
        "ranges": [
            {
                "start": position(span.start.line, span.start.character),
                "end": position(span.end.line, span.end.character),
            }
            for span in ranges
        ],
    }
    return any_pb2.Any(type_url=SOURCE_DETAIL, value=msgspec.json.encode(detail))
