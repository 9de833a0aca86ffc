"""The base image of the tests of BuildKit's capabilities."""

import itertools
from typing import Any

import trio

from engine.formats.dockerfile.steps import Output, StepDraft, assemble
from engine.formats.llb import operations as op
from engine.formats.llb.graph import Metadata, to_definition
from engine.lib.rpc import grpc
from engine.lib.rpc.messages import encode
from engine.lib.rpc.proto import buildkit_pb2 as pb
from tests.support.builds.protocol import BUSYBOX, CONTROL, calling, run
from tests.support.engine import Engine

IMAGE = "docker-image://docker.io/library/busybox:latest"
FILES = run("mkdir -p /s/d; touch /s/a.txt /s/b.txt /s/c.md /s/d/old")
_references = (f"capability-{number}" for number in itertools.count())


def check(
    script: str,
    *mounts: op.Mount,
    below: Output = BUSYBOX,
    files: Output = FILES,
    metadata: Metadata = Metadata(),  # noqa: B008 - it is immutable
    **fields: Any,
) -> Output:
    """Return a step that fails unless the script succeeds. Its input 1 is `files`."""
    process = op.Process(args=("/bin/sh", "-ec", script), cwd="/", **fields)
    operation = op.Exec(process=process, mounts=(op.Mount(dest="/"), *mounts), network=op.Network.NONE)
    return Output(StepDraft(operation=operation, sources=(below, files), metadata=metadata))


def mount(**fields: Any) -> op.Mount:
    return op.Mount(**{"dest": "/m", "input": op.NONE, "output": op.NONE, **fields})


async def solve(engine: Engine, result: Output) -> str:
    """Return the error; "" if there is none."""
    request = pb.SolveRequest(ref=next(_references), definition=to_definition(assemble(result)))
    async with calling(await trio.open_unix_socket(engine.socket)) as caller:
        try:
            await caller.call(f"{CONTROL}/Solve", encode(request))
        except grpc.Status as status:
            return status.message
    return ""
