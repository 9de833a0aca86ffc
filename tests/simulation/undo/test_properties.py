"""Two properties of rollbacks that need no model. `ISHMAEL_SAMPLES` is the number of histories for each."""

from __future__ import annotations

import tempfile
from collections.abc import Awaitable, Callable
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import trio
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tests.sampling import sample_size
from tests.simulation.machine import Behaviour
from tests.simulation.simulation import MEMORY
from tests.simulation.undo.shop import Shop, body_of
from tests.support.rollback.machine import ComposeFile
from tests.support.stories.engine import World, play
from tests.support.stories.rollbacks import roll_back

pytestmark = pytest.mark.slow
SAMPLED = settings(max_examples=sample_size(15), deadline=None, suppress_health_check=list(HealthCheck))
SIDECAR = "shop-sidecar-1"
OBSERVATION_S, TIMEOUT_S, STEP_S = 30, 40, 8
BEFORE, AFTER = 1, 2
"""The data before and after the update."""


def run(story: Callable[[World], Awaitable[None]]) -> None:
    with tempfile.TemporaryDirectory(dir=MEMORY if MEMORY.is_dir() else None) as folder:
        play(Path(folder), story, deployment_observation_s=OBSERVATION_S, dependency_timeout_s=TIMEOUT_S)


class Update(NamedTuple):
    """An update. With the fault "late crash", the application exits after it has run for the observation period."""

    fault: str
    label: str
    recreates_all: bool


class Sidecar(NamedTuple):
    """An unchanged service. It acts once before the update, and then once in each step."""

    restart: str
    acts: list[str]


ACTS = st.sampled_from(
    ("", "crash", "crash loop", "exit", "exit loop", "unhealthy", "no start", "recover", "stop", "restart")
)
UPDATES = st.builds(
    Update,
    st.sampled_from(("", "crash", "failed migration", "late crash")),
    st.sampled_from(("rollback-with-data", "rollback")),
    st.booleans(),
)
SIDECARS = st.builds(Sidecar, st.sampled_from(("no", "always")), st.lists(ACTS, min_size=6, max_size=6))


async def act(shop: Shop, what: str) -> None:
    code = int("crash" in what)
    if "loop" in what:
        shop.overrides[SIDECAR, False] = Behaviour(after_s=1, code=code)
    if what == "no start":
        shop.world.machine.unstartable.add(shop.world.state(SIDECAR).container_id)
    if what.startswith(("crash", "exit", "no start")):
        shop.end(SIDECAR, code)
    elif what == "unhealthy":
        shop.overrides[SIDECAR, True] = Behaviour(after_s=0.01, code=1)
    elif what == "recover":
        shop.overrides.clear()
    elif what:
        await shop.world.ask("POST", f"/containers/{SIDECAR}/{what}")


def outcome_of(update: Update, sidecar: Sidecar | None) -> tuple[str, int | None]:
    """Return the version of the application at the end, and the data."""
    outcome = []

    async def story(world: World) -> None:
        shop = Shop(world)
        before, *acts = sidecar.acts if sidecar else [""] * 6
        shop.others = {SIDECAR: body_of("sidecar", restart=sidecar.restart, has_check=True)} if sidecar else {}
        await shop.up(ComposeFile())
        shop.write(BEFORE)
        await trio.sleep(OBSERVATION_S)
        await act(shop, before.replace("no start", ""))  # Compose would give up.
        await trio.sleep(STEP_S)
        file = ComposeFile(2, update.fault.replace("late crash", ""), on_failure=update.label)
        await shop.up(file, recreate=update.recreates_all)
        shop.write(AFTER)
        for each in acts:
            await act(shop, each)
            await trio.sleep(STEP_S)
        if update.fault == "late crash":
            shop.overrides["shop-app-1", False] = Behaviour(after_s=0.1, code=1)
            shop.end("shop-app-1", 1)
        await trio.sleep(2 * TIMEOUT_S)
        outcome.append((world.state("shop-app-1").config.labels["com.docker.compose.config-hash"], shop.data))

    run(story)
    return outcome[0]


@cache
def outcome_alone(update: Update) -> tuple[str, int | None]:
    return outcome_of(update, None)


@SAMPLED
@given(UPDATES, SIDECARS)
def test_a_bystander_neither_causes_nor_prevents_an_automatic_rollback(update: Update, sidecar: Sidecar) -> None:
    assert outcome_of(update, sidecar) == outcome_alone(update)


SOURCES = st.sampled_from(("one", "two", "/srv/one", "/srv/two", "/srv/one/inner", ""))
"""Volumes, folders, and an anonymous volume."""
MOUNTS = st.dictionaries(
    st.sampled_from(("/a", "/b", "/c")), st.tuples(SOURCES, st.sampled_from(("rw", "ro", "marked")))
)
VERSIONS = st.fixed_dictionaries({"web": MOUNTS}, optional={"worker": MOUNTS})


def bodies_of(services: dict[str, dict[str, tuple[str, str]]], version: int) -> dict[str, dict[str, Any]]:
    bodies = {}
    for service, mounts in services.items():
        binds = (f"{s}:{path}:{mode.replace('marked', 'rw')}" if s else path for path, (s, mode) in mounts.items())
        labels = {"ishmael.snapshot": ",".join(path for path, (_, mode) in mounts.items() if mode == "marked")}
        bodies[f"shop-{service}-1"] = body_of(service, binds=tuple(binds), labels=labels, version=version)
    return bodies


async def mounts_of(shop: Shop) -> dict[tuple[str, str], tuple[str, bool]]:
    """Return the source of each mount and whether it is writable, by container and destination."""
    return {
        (row["Names"][0][1:], mount["Destination"]): (mount.get("Name") or mount["Source"], mount["RW"])
        for row in await shop.containers()
        for mount in row["Mounts"]
    }


@SAMPLED
@given(VERSIONS, VERSIONS, st.booleans())
def test_a_rollback_names_each_mount_that_it_changes_and_each_writable_one_that_it_leaves(
    first: Any, second: Any, with_data: bool
) -> None:
    async def story(world: World) -> None:
        shop, sizes = Shop(world), world.machine.file_bytes
        sources: set[str] = set()
        for version, services in ((BEFORE, first), (AFTER, second)):
            shop.others = bodies_of(services, version)
            await shop.up(ComposeFile(version))
            sources |= {source for source, _ in (await mounts_of(shop)).values()}
            sizes.update(dict.fromkeys(sources, version))
        before = await mounts_of(shop)
        answers = [await roll_back(shop, f"with-data={with_data:d}&dry-run={dry}") for dry in (1, 0)]
        after = await mounts_of(shop)
        restored = {source for source in sources if sizes[source] != AFTER}
        for answer in answers:
            assert {each["Volume"] for each in answer["Restored"]} == restored
            for (name, path), (source, is_writable) in (*before.items(), *after.items()):
                named = " ".join(each for each in answer["Warnings"] if f"{path} of {name}" in each)
                has_stayed = all(any(key[0] == name for key in mounts) for mounts in (before, after))
                is_moved = has_stayed and any(m.get((name, path), ("",))[0] != source for m in (before, after))
                is_restored = any(f"{source}/".startswith(f"{each}/") for each in restored)
                if is_moved or (is_writable and not is_restored):
                    assert source in named, (name, path, source, answer["Warnings"])

    run(story)
