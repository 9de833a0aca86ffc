"""BuildKit's file protocol with a hostile client: only its own transfer fails, and no file of the host changes."""

import random
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import trio

from engine.drivers.linux.storage.builder import build_trees
from engine.drivers.linux.storage.builder.build_trees import LinuxBuildTrees
from engine.drivers.linux.storage.store import LinuxStorage
from engine.drivers.linux.storage.tree import packets
from engine.lib.errors import DriverError
from tests.deadlines import DEADLINE_S
from tests.support.storage.hostile_senders import FOLDER, LINK, Sender, entry

pytestmark = pytest.mark.root
PART, NEXT = "a" * 64, "b" * 64


@pytest.fixture
async def trees(tmp_path: Path) -> AsyncIterator[LinuxBuildTrees]:
    storage = LinuxStorage(str(tmp_path / "data"))
    return storage.build_trees


def context(*stats: bytes, files: int = 1) -> list[bytes]:
    """A complete transfer: entries, then the contents of the first files."""
    contents = [packets.framed(packets.DATA, number, data) for number in range(files) for data in (b"text", b"")]
    return [*stats, packets.framed(packets.STAT), *contents, packets.framed(packets.END)]


async def test_no_name_leads_out_of_the_context(trees: LinuxBuildTrees, tmp_path: Path) -> None:
    """With `..`, absolute paths, links that were sent before, or a hard link to a file outside."""
    outside = tmp_path / "outside"
    outside.mkdir()
    (outside / "victim").write_text("mine")
    hostile = (
        [entry("../outside/new")],
        [entry(f"{outside}/new/../../outside/new")],
        [entry("a/../../outside/new")],
        [entry("out", LINK, str(outside)), entry("out/new")],
        [entry("out", LINK, str(outside)), entry("out/victim")],
        [entry("stolen", link=f"../../../../{outside}/victim")],
        [entry("out", LINK, str(outside)), entry("stolen", link="out/victim")],
        [entry("a\0b")],
        [entry("")],
    )
    for number, stats in enumerate(hostile):
        part = f"{number:064x}"
        with pytest.raises(DriverError):
            await trees.synchronize(part, None, Sender(context(*stats, files=2)))
        assert not await trees.has((part,)), stats
    assert [path.name for path in outside.iterdir()] == ["victim"]
    assert ((outside / "victim").read_text(), (outside / "victim").stat().st_nlink) == ("mine", 1)


async def test_a_sender_cannot_dictate_the_digest_of_a_file(trees: LinuxBuildTrees) -> None:
    """A wrong digest would put other contents into the keys of steps."""
    from engine.formats.llb.keys import Selection

    forged = {b"trusted.ishmael.sha256": b"x" * 32, b"user.note": b"kept"}
    await trees.synchronize(PART, None, Sender(context(entry("f", size=4, xattrs=forged))))
    await trees.synchronize(NEXT, None, Sender(context(entry("f", size=4, xattrs={b"user.note": b"kept"}))))
    digests = [await trees.digests((part,), [Selection(path="/f")]) for part in (PART, NEXT)]
    assert digests[0] == digests[1]


async def test_random_packets_fail_their_own_transfer(trees: LinuxBuildTrees, tmp_path: Path) -> None:
    """With changed bytes, and packets that are lost, duplicated or out of order."""
    chance = random.Random(22)
    intact = context(entry("f", size=4), entry("d", FOLDER), entry("d/g", size=4), entry("l", LINK, "f"), files=4)
    for number in range(60):
        sent = [bytearray(message) for message in intact]
        for _ in range(chance.randint(1, 3)):
            place = chance.randrange(len(sent))
            match chance.randrange(4):
                case 0:
                    sent[place][chance.randrange(len(sent[place]))] = chance.randrange(256)
                case 1:
                    del sent[place]
                case 2:
                    sent.insert(place, sent[chance.randrange(len(sent))])
                case _:
                    chance.shuffle(sent)
            sent = sent or [bytearray(b"\0")]
        part = f"{number:064x}"
        with trio.fail_after(DEADLINE_S):
            try:
                await trees.synchronize(part, None, Sender(map(bytes, sent)))
            except DriverError:
                assert not await trees.has((part,))
    assert sorted(path.name for path in tmp_path.iterdir()) == ["data"]


async def test_a_hard_link_may_arrive_before_the_contents_of_its_file(trees: LinuxBuildTrees) -> None:
    await trees.synchronize(PART, None, Sender(context(entry("a"), entry("b", link="a"))))
    assert await trees.read((PART,), ["b"]) == {"b": b"text"}


async def test_the_size_of_a_context_is_known_without_reading_its_directories(
    trees: LinuxBuildTrees, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def measure_nothing(_workers: object, directories: dict[str, str]) -> dict[str, int]:
        assert not directories
        return {}

    monkeypatch.setattr(build_trees, "tree_sizes", measure_nothing)
    unchanged = [entry("a", size=4), entry("b", link="a", size=4), entry("c", LINK, "abc")]
    await trees.synchronize(PART, None, Sender(context(*unchanged)))
    await trees.synchronize(NEXT, PART, Sender(context(entry("0", size=4), *unchanged)))
    assert await trees.usages([PART, NEXT]) == {PART: 7, NEXT: 11}


async def test_a_context_counts_as_unchanged_only_if_its_file_list_is_the_same(trees: LinuxBuildTrees) -> None:
    """However it is cut into pieces."""
    first, second = entry("a", size=4), entry("b", size=4)
    await trees.synchronize(PART, None, Sender(context(first, second, files=2)))
    for entries in ((first, second), (first,)):
        pieces = [bytes([byte]) for byte in b"".join(context(*entries, files=0))]
        received = await trees.synchronize(NEXT, PART, Sender(pieces))
        assert received.is_new == (second not in entries)
    assert await trees.read((NEXT,), ["a", "b"]) == {"a": b"text"}


def test_data_packets_are_read_as_they_were_written() -> None:
    edges = (0, 1, 127, 128, (1 << 14) - 1, 1 << 14, (1 << 21) - 1, 1 << 21)
    for number in edges:
        for size in edges:
            (packet,) = packets.packets([packets.framed(packets.DATA, number, b'"' * size)])
            assert (packet.kind, packet.number, packet.data) == (packets.DATA, number, b'"' * size)


async def test_a_link_in_the_previous_transfer_is_not_followed(trees: LinuxBuildTrees) -> None:
    """`link/f` has the attributes of `d/f`, but is a new file."""
    common = (entry("d", FOLDER), entry("d/f", size=4))
    first = [*common, entry("link", LINK, "d"), packets.framed(packets.STAT)]
    second = [*common, entry("link", FOLDER), entry("link/f", size=4), packets.framed(packets.STAT)]
    for part, previous, stats, number, text in ((PART, None, first, 1, b"old!"), (NEXT, PART, second, 3, b"new!")):
        contents = [packets.framed(packets.DATA, number, data) for data in (text, b"")]
        await trees.synchronize(part, previous, Sender([*stats, *contents, packets.framed(packets.END)]))
    assert await trees.read((NEXT,), ["d/f", "link/f"]) == {"d/f": b"old!", "link/f": b"new!"}


def release(version: bytes | None) -> Sender:
    """A context in which `version` has a fixed time, and is sent unless it is None."""
    stats = [entry("program", size=4), entry("version", size=5, mtime_ns=315_532_800 * 10**9)]
    contents = [packets.framed(packets.DATA, 1, data) for data in (version, b"")] if version else []
    return Sender([*stats, packets.framed(packets.STAT), *contents, packets.framed(packets.END)])


async def first_release(trees: LinuxBuildTrees) -> None:
    stats = [entry("program", size=4), entry("version", size=5, mtime_ns=315_532_800 * 10**9)]
    contents = [packets.framed(packets.DATA, *part) for part in ((0, b"text"), (0, b""), (1, b"1.0.1"), (1, b""))]
    messages = [*stats, packets.framed(packets.STAT), *contents, packets.framed(packets.END)]
    await trees.synchronize(PART, None, Sender(messages))


async def test_a_file_whose_time_is_a_whole_second_is_compared_by_its_data(trees: LinuxBuildTrees) -> None:
    await first_release(trees)
    same = await trees.synchronize(NEXT, PART, release(b"1.0.1"))
    assert (same.is_new, same.changed) == (False, 0)
    other = await trees.synchronize(NEXT, PART, release(b"1.0.2"))
    assert (other.is_new, other.names, other.size) == (True, ("version",), 5)
    assert await trees.read((NEXT,), ["program", "version"]) == {"program": b"text", "version": b"1.0.2"}


async def test_one_command_sends_a_file_with_a_fixed_time_only_once(trees: LinuxBuildTrees) -> None:
    await first_release(trees)
    assert not (await trees.synchronize(NEXT, PART, release(None), previous_is_current=True)).is_new
    assert (await trees.synchronize(NEXT, PART, release(b"1.0.2"))).is_new, "the next command asks again"
