"""Tables of workers behave like dictionaries, in memory and on disk."""

import os
import random
import stat
from collections import deque
from collections.abc import Sequence
from pathlib import Path

import pytest
import trio

from engine.drivers.linux.storage.store import LinuxStorage
from engine.drivers.linux.storage.tasks.synchronizing import ENTRY_BYTES_MAX, OPEN_FILES_MAX, REQUESTS_MAX
from engine.drivers.linux.storage.tree import packets, spilling
from engine.drivers.linux.storage.tree.spilling import Table, sorted_names
from engine.formats.llb.keys import Selection
from engine.lib.errors import DriverError
from tests.linux.sandbox.worker_imports import import_in_workers
from tests.support.storage.build_trees import BASE, CONTEXT, NEXT, STEP, copy, unclaimed
from tests.support.storage.hostile_senders import FOLDER, LINK, Sender, entry


@pytest.mark.parametrize("limit", [0, 5000, 1 << 30])
def test_a_table_is_a_sorted_dictionary(monkeypatch: pytest.MonkeyPatch, limit: int) -> None:
    monkeypatch.setattr(spilling, "MEMORY_BYTES_MAX", limit)
    chance, table, model = random.Random(limit), Table(), dict[bytes, bytes]()
    for _ in range(2000):
        key = bytes(chance.choices(b"\0/a\xff", k=chance.randrange(5)))
        assert table.get(key) == model.get(key)
        if chance.random() < 0.3:
            assert table.pop(key) == model.pop(key, None)
        else:
            table[key] = model[key] = chance.randbytes(chance.randrange(3))
    assert list(table.items()) == sorted(model.items())


def test_a_large_directory_is_sorted_like_a_small_one(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(spilling, "NAMES_MAX", 3)
    for name in (b"b", b"\xff", b"a-", b"A", b"a"):
        (tmp_path / os.fsdecode(name)).touch()
        assert list(sorted_names(bytes(tmp_path))) == sorted(os.listdir(bytes(tmp_path)))


class Client:
    """Sends its whole list first, and then the files that were requested."""

    def __init__(self, stats: Sequence[bytes]) -> None:
        self._waiting = deque((b"".join(stats), packets.framed(packets.STAT)))
        self._unread = b""
        self._arrived = trio.Event()
        self.most_requests = 0

    async def receive(self) -> bytes:
        while not self._waiting:
            self._arrived = trio.Event()
            await self._arrived.wait()
        self.most_requests = max(self.most_requests, len(self._waiting))
        return b"".join([self._waiting.popleft() for _ in range(len(self._waiting))])

    async def send(self, data: bytes) -> None:
        self._unread += data
        for packet in packets.packets([self._unread]):
            self._unread = self._unread[len(packet.message) :]
            file = b"".join(packets.framed(packets.DATA, packet.number, part) for part in (b"text", b""))
            self._waiting.append(file if packet.kind == packets.REQUEST else packet.message)
        self._arrived.set()


async def built(root: Path) -> tuple[object, ...]:
    """Receive a context twice, and make a layer of it. Return what is known about the layer."""

    storage = LinuxStorage(str(root))
    trees, files = storage.build_trees, [entry(f"d/{number:04}", size=4) for number in range(REQUESTS_MAX + 100)]
    stats = [entry("d", FOLDER), *files, entry("d/e", FOLDER), entry("d/l", LINK, "e"), entry("d/m", link="d/0001")]
    try:
        await trees.synchronize(BASE, None, client := Client(stats))
        assert client.most_requests <= REQUESTS_MAX
        received = await trees.synchronize(CONTEXT, BASE, Client([*stats, entry("d/z", stat.S_IFREG | 0o600)]))
        assert received.size == 4
        await trees.edit(STEP, (), [copy("/", "/")], [(CONTEXT,)])
        digests = [await trees.digests((part,), [Selection(path="d/*", wildcard=True)]) for part in (CONTEXT, STEP)]
        assert digests[0] == digests[1]
        await trees.subtract(NEXT, (CONTEXT,), (BASE,))
        assert await trees.read((CONTEXT, NEXT), ("d/m", "d/z")) == {"d/m": b"text"}
        assert await trees.common_file((BASE,), (CONTEXT,)) == "d/0000"
        return digests, await trees.pack([STEP], unclaimed), await trees.usages([CONTEXT])
    finally:
        await storage.workers.launcher.retire(idle_s=0)


@pytest.mark.slow
@pytest.mark.root
async def test_a_layer_is_the_same_if_every_table_spills(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    in_memory = await built(tmp_path / "memory")
    import_in_workers(monkeypatch, "tests.unit.drivers.storage.always_spill")
    assert await built(tmp_path / "disk") == in_memory


@pytest.mark.root
async def test_a_sender_cannot_fill_the_memory_of_the_worker(tmp_path: Path) -> None:
    trees = LinuxStorage(str(tmp_path)).build_trees
    unfinished = [entry(f"f{n}") + packets.framed(packets.DATA, n, b"x") for n in range(OPEN_FILES_MAX + 1)]
    with pytest.raises(DriverError, match="files are sent at once"):
        await trees.synchronize(NEXT, None, Sender(unfinished))
    with pytest.raises(DriverError, match="are too large"):
        await trees.synchronize(NEXT, None, Sender([entry("f", xattrs={b"user.a": bytes(ENTRY_BYTES_MAX)})]))
