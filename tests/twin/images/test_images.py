"""Names run, save and push what they do with dockerd's containerd store."""

import contextlib
from collections.abc import Callable, Iterator, Sequence

import pytest

from tests.sampling import SEED, sample_size
from tests.support.engine import Daemon
from tests.twin.images.catalog import HOST, OTHER, V6, V7
from tests.twin.images.commands import (
    Build,
    Command,
    Commit,
    Load,
    Prune,
    Pull,
    Push,
    Remove,
    RemoveNameless,
    Rescue,
    Run,
    Save,
    Tag,
    Undone,
)
from tests.twin.images.histories import RandomHistory
from tests.twin.images.judge import Judge
from tests.twin.images.registry import Registry, registry_for
from tests.twin.machine import trial
from tests.twin.twins import CURRENT_VERSION, IS_SURVEY, DivergedError, Twins, find_peer, major_version, running_twins

pytestmark = [pytest.mark.root, pytest.mark.slow]
Registries = dict[Daemon, Registry]
FIXED: dict[str, list[Command]] = {
    "a mirror of an index with attestations": [
        Pull("a:1", "attested"),
        Pull("a:1", "attested", OTHER),
        Tag("a:1", "b:1"),
    ],
    "another platform is not nameless": [Load({"a:1": "pair"}), RemoveNameless(), Remove("a:1", by="platform id")],
    "a pushed platform survives a prune": [Load({"a:1": "pair"}), Push("a:1", OTHER), Prune()],
    "variants": [Load({"a:1": "variants"}), Run("a:1", V6), Push("a:1", V7), Save("a:1", V6), Run("a:1", by="digest")],
    "two builds with one result": [Load({"a:1": "attested", "b:1": "attested.again"}), Remove("a:1")],
    "two compressions": [Pull("a:1", "host-1"), Pull("b:1", "pair.zstd"), Pull("b:1", "pair.zstd", OTHER)],
    "a new version shares a platform": [Load({"a:1": "pair"}), Load({"a:1": "pair.next"}), Prune()],
    "an id keeps its index": [Load({"a:1": "attested", "b:1": "host-2"}), Rescue("a:1", "c:1", "b:1")],
    "builds and commits": [
        Load({"a:1": "pair.zstd"}),
        Build("a:1", "b:1", "built", OTHER, buildkit=True),
        Commit("a:1", "c:1", "committed"),
    ],
    "a base whose repository had another compression": [
        Pull("a:1", "host-1"),
        Load({"a:1": "host-1.zstd"}),
        Build("a:1", "b:1", "built"),
    ],
    "builds on two compressions of one base": [
        Load({"a:1": "host-1", "b:1": "host-1"}),
        Build("b:1", "b:1", "first", HOST, buildkit=True),
        Pull("b:1", "host-1.zstd"),
        Build("b:1", "a:2", "second", buildkit=True),
    ],
    "undo": [
        Load({"a:1": "attested", "b:1": "host-2"}),
        Undone(Remove("a:1")),
        Undone(Prune(everything=True), after_push=True),
    ],
    "undo of a tag with the digest of another platform": [
        Pull("a:1", "pair.zstd"),
        Pull("a:1", "pair.zstd", OTHER),
        Push("a:1", OTHER),
        Undone(Remove("a:1", force=True)),
        Push("a:1"),
    ],
    "undo pulls a platform that a name had without its attestation": [
        Pull("b:1", "attested", OTHER),
        Pull("c:1", "host-1"),
        Remove("c:1"),
        Undone(Prune(everything=True), after_push=True),
    ],
    "undo of one of two equal platforms": [Load({"a:1": "two-for-host"}), Undone(Remove("a:1", HOST, force=True))],
    "a load of one platform": [Load({"a:1": "pair"}), Load({"b:1": "pair"}, HOST)],
    "a removed platform comes with another name": [
        Load({"a:1": "pair", "b:1": "pair.next"}),
        Remove("a:1", OTHER, force=True),
        Pull("c:1", "foreign", OTHER),
    ],
    "a load replaces a child with its parent": [
        Load({"a:1": "host-1"}),
        Commit("a:1", "a:1", "committed"),
        Load({"a:1": "host-1"}),
        Remove("a:1"),
    ],
    "a stranger's index": [Load({"b:1": "forged-attestation"}), Load({"a:1": "pair"}), Tag("a:1", "c:1", by="id")],
    "a load of a platform that the index states falsely": [Load({"a:1": "false-platform"}, OTHER)],
    "rmi of a digest that was pushed to another repository": [
        Load({"a:1": "host-2", "c:1": "host-1"}),
        Push("a:1"),
        Rescue("a:1", "b:1", "c:1"),
        Remove("b:1", by="digest"),
    ],
}


@pytest.fixture(scope="module")
def twins_and_registries(undo_on_any_disk: str) -> Iterator[tuple[Twins, Registries]]:
    if major_version(find_peer()) < CURRENT_VERSION:
        pytest.skip("containerd's image store needs a current dockerd on PATH")
    with (
        running_twins("overlayfs", engine_flags=[undo_on_any_disk]) as twins,
        registry_for(twins.docker) as dockers,
        registry_for(twins.ishmael) as ishmaels,
    ):
        yield twins, {twins.docker: dockers, twins.ishmael: ishmaels}


@pytest.mark.parametrize("history", FIXED.values(), ids=FIXED.keys())
def test_fixed_histories(twins_and_registries: tuple[Twins, Registries], history: list[Command]) -> None:
    Judge(*twins_and_registries).play(history)


def _shrunk(history: Sequence[Command], failure: AssertionError, new_judge: Callable[[], Judge]) -> AssertionError:
    """Leave out each command without which there still is a difference. Return the failure of what remains."""
    for position in reversed(range(len(history))):
        shorter = [*history[:position], *history[position + 1 :]]
        try:
            with contextlib.suppress(DivergedError):
                new_judge().play(shorter)
        except AssertionError as error:
            history, failure = shorter, error
    return failure


@trial
@pytest.mark.timeout(0)
def test_random_histories(twins_and_registries: tuple[Twins, Registries]) -> None:
    """History n has the seed ISHMAEL_SEED + n."""
    twins, _ = twins_and_registries
    print(f"\nISHMAEL_SEED={SEED}, {twins.docker.program} {twins.peer_version}", flush=True)
    twins.counts.clear()
    twins.unlisted.clear()
    try:
        for seed in range(SEED, SEED + sample_size(100)):
            judge = Judge(*twins_and_registries)
            history = RandomHistory(seed, judge.names)
            twins.counts["histories"] += 1
            twins.history.append(f"# ISHMAEL_SEED={seed}")
            try:
                judge.play(history)
            except DivergedError:
                twins.counts["histories that diverged"] += 1
            except AssertionError as failure:
                if IS_SURVEY:
                    print(*twins.history, sep="\n")
                    raise
                print(failure, "\nShrinking that history.", flush=True)
                raise _shrunk(history.commands, failure, lambda: Judge(*twins_and_registries)) from None
    finally:
        print(", ".join(f"{count} {unit}" for unit, count in twins.counts.items()))
    assert not twins.unlisted, f"{len(twins.unlisted)} kinds of difference are not in differences.toml"
