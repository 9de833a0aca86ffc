"""`docker buildx debug`, and the containers that a client can start inside its build."""

import os
import subprocess
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
import trio

from engine.builder.server.bridge import SERVICE
from engine.formats.dockerfile.steps import assemble
from engine.formats.llb import operations as op
from engine.formats.llb.graph import to_definition
from engine.lib.rpc import grpc
from engine.lib.rpc.messages import decode, encode
from engine.lib.rpc.proto import buildkit_pb2 as pb
from engine.lib.rpc.proto import llb_pb2
from tests.support.builds.classic import write
from tests.support.builds.protocol import BUSYBOX, CONTROL, calling
from tests.support.clients.buildx import install_current_buildx
from tests.support.clients.terminal import Terminal, terminal
from tests.support.engine import Engine
from tests.support.servers.registry import tool

pytestmark = pytest.mark.root
FAILING = """FROM busybox
WORKDIR /work
ENV COLOUR=blue
RUN --mount=source=input,target=/input --mount=target=/scratch,rw --mount=type=cache,target=/cache,uid=5 \\
    --mount=type=secret,id=key echo a > left && echo b > /scratch/left && echo c > /cache/left && exit 3
"""
TO_MONITOR = "\x01c"
"""Ctrl-a c, which switches between the shell and buildx's monitor."""


@contextmanager
def debugging(engine: Engine, folder: Path, *options: str) -> Iterator[Terminal]:
    install_current_buildx(engine)
    command = (tool("docker"), "buildx", "debug", *options, "build", f"--secret=id=key,src={folder}/key", str(folder))
    with terminal(*command, env={**engine.environment, "BUILDX_EXPERIMENTAL": "1"}) as shell:
        shell.expect("Interactive container was restarted")
        yield shell


def leave(shell: Terminal) -> int:
    shell.type(TO_MONITOR)
    shell.expect("(buildx) ")
    shell.type("exit\r")
    return shell.ended()


def test_a_shell_opens_in_the_failed_step_with_its_mounts(engine: Engine, tmp_path: Path) -> None:
    write(tmp_path, {"Dockerfile": FAILING, "input": "d\n", "key": "e\n"})
    with debugging(engine, tmp_path, "--on=error", "--invoke=args=/bin/sh") as shell:
        shell.expect("/work # ")
        shell.type("echo $(cat left /scratch/left /cache/left /input /run/secrets/key) $COLOUR; touch /from-first\r")
        shell.expect("a b c d e blue")
        shell.type(TO_MONITOR)
        shell.expect("(buildx) ")
        shell.type("exec sh\r")
        shell.expect("Switched IO")
        shell.expect("# ")
        shell.type("echo $(ls /from-*) $(( $$ > 1 ))\r")
        shell.expect("/from-first 1")
        shell.type(TO_MONITOR)
        shell.expect("(buildx) ")
        shell.type("rollback --init\r")
        shell.expect("Switched IO")
        shell.expect("# ")
        shell.type("echo files: $(ls /work | wc -l)\r")
        shell.expect("files: 0")
        assert leave(shell) == 1
    assert "To open a shell in the files" in shell.seen


def test_a_shell_opens_in_the_result_and_does_not_change_it(engine: Engine, tmp_path: Path) -> None:
    write(tmp_path, {"Dockerfile": "FROM busybox\nRUN echo built > /f\nUSER 7\n", "key": ""})
    for _ in range(2):
        with debugging(engine, tmp_path, "--on=always", "--invoke=args=/bin/sh") as shell:
            shell.expect("$ ")
            shell.type("echo $(cat /f) by $(id -u), $(ls /tmp | wc -l) files; touch /tmp/new; echo $((6 * 7))\r")
            shell.expect("built by 7, 0 files")
            shell.expect("42")
            assert leave(shell) == 0


class Client:
    """Calls the bridge of one build."""

    def __init__(self, caller: grpc.Caller, build_id: str) -> None:
        self._caller = caller
        self._metadata = (("buildkit-controlapi-buildid", build_id),)
        self._stream = caller.open(f"{SERVICE}/ExecProcess", self._metadata)
        self._messages = aiter(grpc.Messages(self._stream))

    async def call(self, method: str, request: Any) -> bytes:
        return await self._caller.call(f"{SERVICE}/{method}", encode(request), self._metadata)

    async def create(self, name: str, **fields: Any) -> None:
        solved = await self.call("Solve", pb.BridgeSolveRequest(definition=to_definition(assemble(BUSYBOX))))
        root = llb_pb2.Mount(dest="/", result_id=decode(solved, pb.BridgeSolveResponse).result.ref.id)
        await self.call("NewContainer", pb.NewContainerRequest(id=name, mounts=[root], **fields))

    async def send(self, **fields: Any) -> None:
        await self._stream.send(grpc.framed(encode(pb.ExecMessage(process_id="process", **fields))))

    async def start(self, container: str, *args: str, **fields: Any) -> None:
        process = llb_pb2.Process(args=args)
        await self.send(init=pb.ExecInit(container_id=container, process=process, fds=(0, 1, 2), **fields))

    async def outcome(self) -> tuple[dict[int, bytes], pb.ExecExit]:
        output: dict[int, bytes] = {}
        exited = pb.ExecExit()
        while not (message := decode(await anext(self._messages), pb.ExecMessage)).HasField("done"):
            if message.HasField("file"):
                output[message.file.fd] = output.get(message.file.fd, b"") + message.file.data
            elif message.HasField("exit"):
                exited = message.exit
        return output, exited


@asynccontextmanager
async def in_build(engine: Engine, build_id: str) -> AsyncIterator[Client]:
    async def solve() -> None:
        with suppress(grpc.Status):
            await caller.call(f"{CONTROL}/Solve", encode(pb.SolveRequest(ref=build_id)))

    async with calling(await trio.open_unix_socket(engine.socket)) as caller, trio.open_nursery() as nursery:
        nursery.start_soon(solve)
        client = Client(caller, build_id)
        yield client
        await client.call("Return", pb.ReturnRequest())


def is_sleeping(duration: str) -> bool:
    return subprocess.run(["pgrep", "-fx", f"sleep {duration}"], capture_output=True, check=False).returncode == 0


async def test_a_container_of_a_build_has_pipes_and_takes_signals(engine: Engine) -> None:
    async with in_build(engine, "pipes") as client:
        await client.create("hosts", extra_hosts=[llb_pb2.HostAddress(host="db", ip="192.0.2.7")])
        optional = llb_pb2.SecretVariable(id="none", name="KEY", optional=True)
        script = "cat; grep -w db /etc/hosts >&2; echo ${KEY-unset}; exit 4"
        await client.start("hosts", "sh", "-c", script, secret_env=[optional])
        await client.send(file=pb.ExecData(data=b"typed", eof=True))
        output, exited = await client.outcome()
        assert (output, exited.code) == ({1: b"typed\n", 2: b"192.0.2.7\tdb\n"}, 4)
        await client.start("hosts", "true")
        assert "first process of the container has ended" in (await client.outcome())[1].error.message

        await client.create("sized")
        await client.start("sized", "sh", "-c", "read line; stty size", tty=True)
        await client.send(resize=pb.ExecSize(rows=31, columns=99))
        await client.send(file=pb.ExecData(data=b"\n"))
        assert b"31 99" in (await client.outcome())[0][1]

        await client.create("killed")
        await client.start("killed", "sleep", "600")
        await client.send(signal=pb.ExecSignal(name="KILL"))
        assert (await client.outcome())[1].code == 137

        await client.create("left running")
        await client.start("left running", "sleep", duration := f"600.{os.getpid()}")
        await trio.to_thread.run_sync(engine.wait_for, lambda: is_sleeping(duration))
    assert not is_sleeping(duration)


async def test_a_container_of_a_build_needs_the_entitlements_of_a_step(engine: Engine) -> None:
    async with in_build(engine, "privileges") as client:
        with pytest.raises(grpc.Status, match=r"network\.host is not allowed"):
            await client.create("host", network=op.Network.HOST)
        with pytest.raises(grpc.Status, match="no rootfs"):
            await client.call("NewContainer", pb.NewContainerRequest(id="bare", mounts=[llb_pb2.Mount(dest="/m")]))
        await client.create("insecure")
        await client.start("insecure", "true", security=op.Security.INSECURE)
        assert (await client.outcome())[1].error.message == "security.insecure is not allowed"
        await client.create("missing")
        await client.start("missing", "/no-such-program")
        assert (await client.outcome())[1].code == 255
    assert "Traceback" not in engine.log.read_text()
