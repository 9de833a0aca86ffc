"""Trees of builds, as the solver uses them: the common contract of the real and the simulated driver."""

import json
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from random import Random

import pytest
import trio

from engine.aggregates.values.ids import Digest
from engine.drivers.interfaces.build_trees import BuildTrees
from engine.drivers.linux.storage.store import LinuxStorage
from engine.formats.llb.keys import Selection
from engine.lib.errors import DriverError, ErrorKind
from tests.simulation.drivers.build_trees import SimulatedBuildTrees
from tests.simulation.faults import Faults, Gate
from tests.simulation.machine import Machine
from tests.support.images import digest
from tests.support.storage.build_trees import BASE, CONTEXT, NEXT, STEP, archive, copy


@pytest.fixture(params=[pytest.param("native", marks=pytest.mark.root), "simulated"])
async def trees(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[BuildTrees]:
    if request.param == "native":
        yield LinuxStorage(str(tmp_path)).build_trees
        return
    async with trio.open_nursery() as nursery:
        machine = Machine(Random(1), nursery, lambda: 1)
        yield SimulatedBuildTrees(machine, Gate(), Faults(Random(1)))
        machine.close()
        nursery.cancel_scope.cancel()


async def test_a_snapshot_exists_until_it_is_discarded(trees: BuildTrees) -> None:
    assert await trees.recover() == ()
    await trees.write(BASE, {"f": b"text"})
    await trees.begin(STEP, (BASE,))
    await trees.commit(STEP)
    assert await trees.snapshots() == (BASE, STEP)
    assert await trees.has((BASE, STEP))
    assert len(await trees.directories((BASE, STEP))) == 2
    for _ in range(2):
        await trees.discard(BASE)
    assert await trees.snapshots() == (STEP,)
    assert not await trees.has((BASE, STEP))
    with pytest.raises(DriverError) as refused:
        await trees.begin(NEXT, (BASE,))
    assert refused.value.kind is ErrorKind.NOT_FOUND


async def test_a_copy_has_the_same_contents_and_digest_as_its_source(trees: BuildTrees) -> None:
    await trees.receive(CONTEXT, archive({"app/": None, "app/main": b"1", "notes": b"2"}))
    await trees.edit(STEP, (), [copy("/app", "/srv/"), copy("notes", "/srv/n")], [(CONTEXT,)])
    assert await trees.read((STEP,), ["/srv/main", "/srv/n", "/srv/none"]) == {"/srv/main": b"1", "/srv/n": b"2"}
    assert await trees.read((STEP,), ["/srv/n"], length=1, offset=1) == {"/srv/n": b""}
    selections = [Selection(path="/app"), Selection(path="/none")]
    first = await trees.digests((CONTEXT,), selections)
    assert first[0]
    assert not first[1]
    assert await trees.digests((CONTEXT,), selections) == first


async def test_a_missing_source_leaves_no_snapshot(trees: BuildTrees) -> None:
    await trees.write(CONTEXT, {"f": b""})
    with pytest.raises(DriverError, match="lstat /none: no such file or directory"):
        await trees.edit(STEP, (), [copy("/none", "/", wildcard=False)], [(CONTEXT,)])
    assert await trees.snapshots() == (CONTEXT,)


async def test_equal_snapshots_are_equal_layers(trees: BuildTrees) -> None:
    claimed: list[Digest] = []

    async def claim(digests: Sequence[Digest]) -> None:
        claimed.extend(digests)

    for part in (BASE, STEP):
        await trees.write(part, {"f": b"text"}, mtime_ns=10**18)
    first, second = await trees.pack([BASE, STEP], claim)
    assert first == second
    assert claimed == [first.blob.digest] * 2
    layer = await trees.store(BASE, first, None)
    assert layer == await trees.store(STEP, second, None)
    assert (await trees.store(STEP, second, layer.chain_id)).chain_id != layer.chain_id


async def test_trees_can_be_listed_and_subtracted(trees: BuildTrees) -> None:
    await trees.write(BASE, {"same": b"1"})
    await trees.write(CONTEXT, {"same": b"1", "new": b"22"})
    await trees.subtract(STEP, (BASE,), (CONTEXT,))
    assert [await trees.common_file((BASE,), (part,)) for part in (CONTEXT, STEP)] == ["same", ""]
    await trees.discard(BASE)
    await trees.attest(BASE, (STEP,), [(b"[", b"]"), (b"[[", b"]]")])
    subjects = [{"name": "new", "digest": {"sha256": digest(b"22").removeprefix("sha256:")}}]
    assert [json.loads(body) for body in (await trees.read((BASE,), ("0", "1"))).values()] == [subjects, [subjects]]
    assert [entry.path for entry in await trees.entries((CONTEXT,), "/", inside=True, pattern="s*")] == ["same"]
    assert [entry.size for entry in await trees.entries((CONTEXT,), "/new", inside=False)] == [2]
    with pytest.raises(DriverError, match="no such file"):
        await trees.entries((STEP,), "/same", inside=False)
