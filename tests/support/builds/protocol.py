"""Assembles build graphs, and sends them over BuildKit's protocol."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import trio

from engine.formats.dockerfile.steps import Output, StepDraft, assemble
from engine.formats.llb import operations as op
from engine.formats.llb.graph import to_definition
from engine.lib.rpc.grpc import Caller
from engine.lib.rpc.http2 import Connection
from engine.lib.rpc.proto import buildkit_pb2 as pb

CONTROL = "/moby.buildkit.v1.Control"
BUSYBOX = Output(StepDraft(operation=op.Source(identifier="docker-image://docker.io/library/busybox:latest")))


def step(operation: op.Operation, *sources: Output) -> Output:
    return Output(StepDraft(operation=operation, sources=sources))


def run(script: str, **more: Any) -> Output:
    process = op.Process(args=("/bin/sh", "-c", script), cwd="/")
    return step(op.Exec(process=process, mounts=(op.Mount(dest="/"),), **more), BUSYBOX)


def file(below: Output, path: str, data: bytes) -> Output:
    action = op.FileAction(secondary_input=op.NONE, mkfile=op.MakeFile(path=path, mode=0o644, data=data))
    return step(op.File(actions=(action,)), below)


@asynccontextmanager
async def calling(stream: Any) -> AsyncIterator[Caller]:
    async with stream, trio.open_nursery() as nursery:
        connection = Connection(stream)
        await nursery.start(connection.run)
        yield Caller(connection)
        nursery.cancel_scope.cancel()


def solving(name: str, result: Output | None, **fields: Any) -> pb.SolveRequest:
    exporter = pb.Exporter(type="moby", attributes={"name": name})
    return pb.SolveRequest(ref=name, definition=to_definition(assemble(result)), exporters=(exporter,), **fields)
