"""BuildKit's protocol with a simulated engine, where waiting takes no time."""

from pathlib import Path

import trio
import trio.testing

from engine.builder.server.bridge import SERVICE, status_of
from engine.builder.server.control import LINGER_S
from engine.builder.session.sessions import SILENCE_S
from engine.formats.llb import operations as op
from engine.lib.rpc import grpc
from engine.lib.rpc.http2 import Connection
from engine.lib.rpc.messages import encode
from engine.lib.rpc.proto import buildkit_pb2 as pb
from tests.simulation.lives import IMAGE
from tests.support.builds.protocol import CONTROL, calling, solving, step
from tests.support.images import layer_of
from tests.support.served_engine import CAUSE
from tests.support.stories.engine import World, play


def test_a_build_keeps_its_session_open_for_other_builds_only_for_a_limited_time(tmp_path: Path) -> None:
    borrowed = solving("", step(op.Source(identifier="local://context", attributes={"local.session": "lent"})))
    image = solving("", step(op.Source(identifier=f"docker-image://{IMAGE}")))

    async def story(world: World) -> None:
        await world.ask("GET", "/networks", status=200)
        assert world.lives.engine is not None
        builds = await world.lives.engine._reactors.builds.load()
        client_stream, server_stream = trio.testing.memory_stream_pair()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(builds.serve_grpc, server_stream, b"", CAUSE, None)
            async with calling(client_stream) as caller:
                nursery.start_soon(caller.call, f"{CONTROL}/Solve", encode(pb.SolveRequest(ref="endless")))
                request = encode(pb.BridgeSolveRequest(definition=borrowed.definition))
                await caller.call(f"{SERVICE}/Solve", request, (("buildkit-controlapi-buildid", "endless"),))
                begun = trio.current_time()
                request = encode(pb.SolveRequest(ref="lender", session="lent", definition=image.definition))
                with trio.fail_after(LINGER_S + 60):
                    await caller.call(f"{CONTROL}/Solve", request)
                assert trio.current_time() - begun >= LINGER_S
                nursery.cancel_scope.cancel()

    play(tmp_path, story)


def test_a_session_whose_client_is_frozen_is_closed(tmp_path: Path) -> None:
    async def story(world: World) -> None:
        await world.ask("GET", "/networks", status=200)
        assert world.lives.engine is not None
        builds = await world.lives.engine._reactors.builds.load()
        _, frozen = trio.testing.memory_stream_pair()
        with trio.fail_after(2 * SILENCE_S):
            await builds.serve_session("frozen", "", (), frozen, b"")
        client, answering = trio.testing.memory_stream_pair()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(Connection(client, grpc.server({}, status_of)).run)
            with trio.move_on_after(3 * SILENCE_S) as patience:
                await builds.serve_session("idle", "", (), answering, b"")
            assert patience.cancelled_caught
            nursery.cancel_scope.cancel()

    play(tmp_path, story)


def test_the_files_that_a_prune_has_failed_to_delete_are_deleted_later(tmp_path: Path) -> None:
    context = layer_of({"Dockerfile": f"FROM {IMAGE}\nCOPY f /f\n".encode(), "f": b"text"})

    async def story(world: World) -> None:
        await world.ask("POST", "/build?t=built", context, status=200)
        await world.wait_until_settled()
        world.refuse("discard step")
        await world.ask("POST", "/build/prune?all=1", status=500)
        await world.wait_until_settled()
        assert not world.machine.parts

    play(tmp_path, story)
