"""The fuzz targets. Each gives bytes to one reader of foreign input, and allows only the errors that it documents."""

import io
import struct
import tempfile
from collections.abc import Callable
from compression import zstd
from contextlib import suppress
from pathlib import Path

import dnslib
import msgspec
import trio
import trio.testing

from engine.aggregates.swarm_catalog import EVERY_DECIDER
from engine.aggregates.values.image import manifest
from engine.aggregates.values.image.platform import Platform
from engine.drivers.interfaces.network import NameRecord
from engine.drivers.linux.network.dns import questions, server, zones
from engine.drivers.linux.storage.tar.reader import BLOCK, TarError, TarReader
from engine.eventlog.archive.segment import MAGIC, SegmentError, SegmentFile, has_stream
from engine.eventlog.codec import EventCodec, LogError
from engine.lib.errors import Rejected
from engine.raft import segments
from engine.raft.peers import frames, task_frames
from tests.unit.formats.dockerfile.support import build_text

Target = Callable[[bytes], None]
CORPUS = Path(__file__).parent / "corpus"
CODEC = EventCodec(event for decider in EVERY_DECIDER for event in decider.events)
DECODERS = [
    value
    for module in (frames, task_frames)
    for value in vars(module).values()
    if isinstance(value, msgspec.msgpack.Decoder)
]
WEB = NameRecord(name="web", ipv4_address="10.0.0.2", ipv6_address="fd00::2", container_name="web")
ZONES = [zones.NamedZone(network_name="shop", zone=zones.make_zone((WEB,)), links={"site": "web"})]


def tar(data: bytes) -> None:
    """An archive. Checksums are corrected, or hardly any changed header would be read."""
    archive = bytearray(data)
    for start in range(0, len(archive) - BLOCK + 1, BLOCK):
        if archive[start + 257 : start + 262] == b"ustar":
            archive[start + 148 : start + 156] = b" " * 8
            archive[start + 148 : start + 155] = b"%06o\0" % sum(archive[start : start + BLOCK])
    source = io.BytesIO(archive)
    reader = TarReader(lambda: source.read(1000))
    with suppress(TarError):
        for entry in reader:
            assert 0 <= entry.size < 1 << 63
            assert sum(map(len, reader.chunks())) == entry.data_size
            end = 0
            for offset, length in entry.sparse or ():
                assert end <= offset <= offset + length <= entry.size
                end = offset + length


def dockerfile(data: bytes) -> None:
    """A Dockerfile, from its text to the build graph."""
    with suppress(Rejected):
        build_text(data)


def image_documents(data: bytes) -> None:
    """A manifest, an index or an image configuration. What is accepted must be storable in the log."""
    with suppress(Rejected):
        document = manifest.parse_manifest(data)
        _assert_storable(document)
        if isinstance(document, manifest.ImageIndex):
            manifest.index_entries(data)
            manifest.choose(document, Platform(os="linux", architecture="amd64"))
    with suppress(Rejected):
        config = manifest.parse_image_config(data)
        _assert_storable(config)
        assert -(1 << 63) <= config.created_at < 1 << 63
        manifest.layer_history(config)


def dns(data: bytes) -> None:
    """A container's query."""
    try:
        question = questions.read_question(data)
    except questions.MalformedQueryError as malformed:
        if malformed.code >= 0:
            questions.failure(data, malformed.code)
        return
    try:
        query = question.record
    except dnslib.DNSError:
        return
    if reply := server.answer_from_zones(ZONES, query, 0):
        assert reply.pack()[:2] == data[:2]


def peer_frames(data: bytes) -> None:
    """One frame of another node, as every kind of message; and the same bytes as a stream of frames."""

    async def receive(stream_bytes: bytes, decoder: msgspec.msgpack.Decoder) -> None:
        stream = trio.testing.MemoryReceiveStream()
        stream.put_data(stream_bytes)
        stream.put_eof()
        connection = frames.Frames(stream)
        with suppress(frames.PeerGone):
            while True:
                msgspec.msgpack.encode(await connection.receive(decoder))

    async def receive_all() -> None:
        await receive(data, frames.FIRST_FRAME)
        for decoder in DECODERS:
            await receive(len(data).to_bytes(frames.HEADER_BYTES, "big") + data, decoder)

    trio.run(receive_all)


def log_event(data: bytes) -> None:
    """A stored event: its topic, a space, and its state."""
    topic, _, state = data.partition(b" ")
    for decode in (CODEC.decode, CODEC.decode_plain):
        with suppress(LogError):
            decode(topic.decode(errors="replace"), state)


def log_segment(data: bytes) -> None:
    """A segment of the archive: two bytes with the length of its index, the index, and one block, uncompressed."""
    index_end = 2 + int.from_bytes(data[:2], "big")
    index, block = zstd.compress(data[2:index_end], 1), zstd.compress(data[index_end:], 1)
    padded_block = block.ljust(1024, b"\0")  # so that the index stays true when the block changes
    trailer = struct.pack(">QI8s", len(MAGIC) + len(padded_block), len(index), MAGIC)
    with tempfile.NamedTemporaryFile(buffering=0) as file:
        file.write(MAGIC + padded_block + index + trailer)
        with suppress(SegmentError):
            list(segments._verified_commits(SegmentFile(Path(file.name), segments.FOREIGN_BYTES_MAX)))
        with suppress(SegmentError):
            segment = SegmentFile(Path(file.name))
            for place in segment.index.blocks[:2]:
                has_stream(place, "container:web")
                for read in (segment.commits, segment.suspects, segment.streams):
                    with suppress(SegmentError):
                        read(place)
                segment.proof(place, "container")


def _assert_storable(value: msgspec.Struct) -> None:
    msgspec.msgpack.decode(msgspec.msgpack.encode(value), type=type(value))


TARGETS: dict[str, Target] = {
    target.__name__: target for target in (tar, dockerfile, image_documents, dns, peer_frames, log_event, log_segment)
}
