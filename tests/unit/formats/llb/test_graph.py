"""The build graph: the same bytes and digests as in BuildKit, and invalid graphs from clients."""

import hashlib

import pytest

from engine.formats.llb import graph, operations
from engine.formats.llb.graph import Graph, encode_op, from_definition, to_definition, vertex
from engine.formats.llb.operations import (
    Copy,
    Exec,
    File,
    FileAction,
    Input,
    MakeFile,
    Merge,
    Mount,
    Op,
    Platform,
    Process,
    Reference,
    Source,
    User,
)
from engine.lib.errors import Rejected
from engine.lib.rpc.messages import encode, to_message
from engine.lib.rpc.proto import llb_pb2
from tests.support.builds.samples import image_and_run


def test_the_encoding_matches_protobufs() -> None:
    source = Source(identifier="local://x", attributes={"b": "2", "a": ""})
    encoded = b"\x0a\x09local://x\x12\x05\x0a\x01a\x12\x00\x12\x06\x0a\x01b\x12\x012"
    assert encode_op(Op(source=source, platform=Platform())) == b"\x52\x00\x1a\x1a" + encoded, "the operation is last"
    assert encode(to_message(Mount(input=-1), llb_pb2.Mount)) == b"\x08" + b"\xff" * 9 + b"\x01"
    assert encode(to_message(User(by_id=0), llb_pb2.User)) == b"\x10\x00"


def test_values_and_messages_have_the_same_fields() -> None:
    for name, message in llb_pb2.DESCRIPTOR.message_types_by_name.items():
        value = getattr(operations, name, None) or getattr(graph, name, None) or getattr(graph, f"_{name}")
        assert set(value.__struct_fields__) == set(message.fields_by_name), name


def test_a_digest_is_computed_from_the_encoded_bytes() -> None:
    first = vertex(Source(identifier="local://x"))
    assert first.digest == "sha256:" + hashlib.sha256(first.encoded).hexdigest()


def test_a_graph_round_trips_through_its_definition() -> None:
    graph = image_and_run()
    assert from_definition(to_definition(graph)) == graph
    assert from_definition(to_definition(Graph())) == Graph()


def test_a_vertex_name_is_given_or_derived_from_the_operation() -> None:
    graph = image_and_run()
    assert [graph.name(digest) for digest in graph.vertices] == [
        "docker-image://docker.io/library/busybox:latest",
        "[2/2] RUN true",
    ]


@pytest.mark.parametrize(
    ("operation", "message"),
    [
        (Exec(mounts=(Mount(dest="/"),)), "invalid exec op with no meta"),
        (Exec(process=Process()), "invalid exec op with no args"),
        (Exec(process=Process(args=("a",)), mounts=(Mount(dest="/a"),)), "invalid exec op with no rootfs"),
        (Exec(process=Process(args=("a",)), mounts=(Mount(dest="/", input=1),)), "invalid input index 1 of exec op"),
        (File(), "invalid file op with no actions"),
        (File(actions=(FileAction(mkfile=MakeFile(path="/a"), input=1),)), "invalid input index 1 of file op"),
        (File(actions=(FileAction(copy=Copy(), secondary_input=-2),)), "invalid input index -2 of file op"),
        (Merge(inputs=(Reference(input=3),)), "invalid input index 3 of merge op"),
    ],
)
def test_operations_with_dangling_references_are_refused(operation: Exec | File | Merge, message: str) -> None:
    base = vertex(Source(identifier="local://x"))
    first = vertex(operation, inputs=(Input(digest=base.digest),))
    graph = Graph(vertices={base.digest: base, first.digest: first}, result=Input(digest=first.digest))
    with pytest.raises(Rejected, match=message):
        from_definition(to_definition(graph))


def test_definitions_with_missing_vertices_are_refused() -> None:
    graph = image_and_run()
    run = list(graph.vertices.values())[1]
    with pytest.raises(Rejected, match="invalid missing input digest sha256:"):
        from_definition(to_definition(Graph(vertices={run.digest: run}, result=graph.result)))
    with pytest.raises(Rejected, match="invalid LLB with 1 vertexes"):
        from_definition(to_definition(Graph(result=graph.result)))
    with pytest.raises(Rejected, match="failed to parse llb proto op"):
        from_definition(b"\x0a\x7f\x00")
    with pytest.raises(Rejected, match="failed to parse llb proto op"):
        from_definition(b"\x0a\x02\x0a\x05")


def test_a_chain_of_many_vertices_needs_no_deep_stack() -> None:
    vertices = {}
    below = vertex(Source(identifier="local://x"))
    vertices[below.digest] = below
    for _ in range(5_000):
        action = FileAction(mkfile=MakeFile(path="/a"))
        below = vertex(File(actions=(action,)), inputs=(Input(digest=below.digest),))
        vertices[below.digest] = below
    graph = Graph(vertices=vertices, result=Input(digest=below.digest))
    assert list(from_definition(to_definition(graph)).vertices) == list(vertices)


def test_unknown_fields_are_ignored_and_kept_in_the_digest() -> None:
    op = encode_op(Op(source=Source(identifier="local://x"))) + b"\xf8\x01\x01"
    last = encode_op(Op(inputs=(Input(digest="sha256:" + hashlib.sha256(op).hexdigest()),)))
    definition = b"".join(b"\x0a" + bytes([len(part)]) + part for part in (op, last))
    (only,) = from_definition(definition).vertices.values()
    assert only.encoded == op
    assert only.operation == Source(identifier="local://x")
