"""Build graphs from clients: for any bytes, the result is a valid graph or an error."""

import contextlib
import random

import pytest

from engine.formats.llb import operations as op
from engine.formats.llb.graph import Graph, from_definition, to_definition, vertex
from engine.lib.errors import Rejected
from engine.lib.rpc.messages import ELEMENTS_MAX, decode, encode
from engine.lib.rpc.proto import buildkit_pb2 as pb
from tests.support.builds.samples import image_and_run

TRIES = 3_000


def field(number: int, content: bytes) -> bytes:
    return bytes([number << 3 | 2]) + encode(pb.Data(data=content))[1:] if content else bytes([number << 3 | 2, 0])


def test_random_damage_ends_in_a_refusal_or_a_checked_graph() -> None:
    """The definition of a real build, with bytes changed, removed, duplicated and inserted."""
    definition, chance = to_definition(image_and_run()), random.Random(22)
    for _ in range(TRIES):
        body = bytearray(definition)
        for _ in range(chance.randint(1, 4)):
            place = chance.randrange(len(body))
            match chance.randrange(4):
                case 0:
                    body[place] = chance.randrange(256)
                case 1:
                    del body[place : place + chance.randint(1, 20)]
                case 2:
                    body[place:place] = chance.randbytes(chance.randint(1, 12))
                case _:
                    body[place:place] = body[place : place + 50]
            body = body or bytearray(b"\0")
        try:
            graph = from_definition(bytes(body))
        except Rejected:
            continue
        for step in graph.vertices.values():
            assert all(step_input.digest in graph.vertices for step_input in step.inputs)


def test_recursive_messages_do_not_exhaust_the_stack() -> None:
    body = b""
    for _ in range(20_000):
        body = field(3, body)
    with contextlib.suppress(Rejected):
        from_definition(field(3, body))


def test_requests_of_random_bytes_are_refused_with_a_message() -> None:
    """For every message that a client may send first."""
    chance = random.Random(7)
    for kind in (pb.SolveRequest, pb.BridgeSolveRequest, pb.ReturnRequest, pb.StatusRequest, pb.PruneRequest):
        for _ in range(TRIES // 10):
            try:
                decode(chance.randbytes(chance.randint(0, 60)), kind)
            except ValueError:
                continue


@pytest.mark.slow
def test_messages_of_very_many_small_parts_are_refused() -> None:
    """Also if they are spread over the operations of a graph."""
    many = b"\x4a\0" * (ELEMENTS_MAX + 1)
    with pytest.raises(ValueError, match="too many elements"):
        decode(many, pb.SolveRequest)
    with pytest.raises(ValueError, match="too many elements"):
        decode(field(8, b"\x22\0" * (ELEMENTS_MAX + 1)), pb.SolveRequest)
    operation = b"\x0a\0" * 50_000
    part = field(1, operation)
    with pytest.raises(Rejected, match="too many elements"):
        from_definition(part * (ELEMENTS_MAX // 50_000 + 1))


def test_a_step_with_too_many_actions_is_refused() -> None:
    step = vertex(op.File(actions=(op.FileAction(input=op.NONE, secondary_input=op.NONE, rm=op.Remove()),) * 1001))
    with pytest.raises(Rejected, match="more than 1000"):
        from_definition(to_definition(Graph(vertices={step.digest: step}, result=op.Input(digest=step.digest))))


@pytest.mark.parametrize(
    ("fields", "mount"),
    [({"security": 7}, {}), ({"network": 7}, {}), ({}, {"type": 7}), ({}, {"cache": op.CacheOptions(sharing=7)})],
)
def test_unknown_modes_are_refused(fields: dict[str, int], mount: dict[str, object]) -> None:
    root = op.Mount(input=op.NONE, dest="/", **mount)
    step = vertex(op.Exec(process=op.Process(args=("true",)), mounts=(root,), **fields))
    with pytest.raises(Rejected, match=r"invalid .* 7"):
        from_definition(to_definition(Graph(vertices={step.digest: step}, result=op.Input(digest=step.digest))))
