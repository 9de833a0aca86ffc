"""Engines that share caches make only images that a build without a cache could have made, and follow a refresh.

ISHMAEL_SAMPLES sets the number of random histories, and ISHMAEL_SEED the seed of the first.
"""

import json
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from engine.builder.documents.cache_format import FIELD, OLD_FIELDS
from engine.lib.clock import SECOND_NS
from tests.sampling import SEED, sample_size
from tests.support.builds.outputs import blob, top
from tests.support.clients.buildx import install_buildx
from tests.support.engine import Engine, running_engine
from tests.support.images import digest
from tests.support.models.cache_histories import Build, History, Instruction, Project, add_base_image
from tests.support.network.neighbour_host import standing_in
from tests.support.servers.actions_cache import running_actions_cache
from tests.support.servers.registry import TestRegistry, running_registry

pytestmark = [pytest.mark.root, pytest.mark.slow]
WITHOUT_NETWORK = ("--bridge=none", "--iptables=false", "--ip6tables=false")
BUILDS = 5
NewHistory = Callable[[int | str], History]


@pytest.fixture(scope="module")
def engines(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Engine]]:
    """Three engines in one network namespace."""
    with running_engine(*WITHOUT_NETWORK) as first, ExitStack() as stack:
        others = [Engine(*WITHOUT_NETWORK, beside=first) for _ in range(2)]
        for engine in others:
            stack.callback(engine.close)
            engine.start()
        for engine in (first, *others):
            install_buildx(engine)
        add_base_image(first, tmp_path_factory.mktemp("base"), others)
        yield [first, *others]


@pytest.fixture(scope="module")
def servers(engines: list[Engine], tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[TestRegistry, str]]:
    """A registry, and the URL of a cache of GitHub Actions."""
    with ExitStack() as stack:
        with standing_in(engines[0].name):
            registry = stack.enter_context(running_registry(tmp_path_factory.mktemp("registry")))
            url = stack.enter_context(running_actions_cache())
        yield registry, url


@pytest.fixture
def new_history(engines: list[Engine], servers: tuple[TestRegistry, str], tmp_path: Path) -> Iterator[NewHistory]:
    yield partial(History, engines=engines, registry=servers[0], actions_url=servers[1], folder=tmp_path)
    for engine in engines:
        assert "Traceback" not in engine.log.read_text(), engine.log_tails()


@pytest.mark.parametrize("seed", range(SEED, SEED + sample_size(4, long=40)))
def test_every_image_of_a_random_history_verifies(new_history: NewHistory, seed: int) -> None:
    history = new_history(seed)
    try:
        history.play(BUILDS)
    finally:
        print(*history.actions, sep="\n")


@pytest.fixture
def history(new_history: NewHistory, tmp_path: Path) -> History:
    return new_history(tmp_path.name)


@pytest.fixture
def one_stage(tmp_path: Path) -> Project:
    steps = (Instruction("system", "run"), Instruction("app", "copy"), Instruction("make", "run"))
    return Project(tmp_path.name, (), steps)


@pytest.fixture
def two_stages(tmp_path: Path) -> Project:
    first = (Instruction("tools", "run"), Instruction("compile", "run"))
    last = (Instruction("library", "from", "tools"), Instruction("program", "from", "compile"))
    return Project(tmp_path.name, first, last)


def with_version(project: Project, name: str, version: int) -> Project:
    first, last = (
        tuple(replace(step, version=version) if step.name == name else step for step in stage)
        for stage in (project.first, project.last)
    )
    return replace(project, first=first, last=last)


def edit_cache(folder: Path, edit: Callable[[dict[str, Any]], None]) -> None:
    """Change the configuration of a cache in a folder."""

    def stored(document: object) -> dict[str, object]:
        body = json.dumps(document).encode()
        (folder / "blobs" / digest(body).replace(":", "/")).write_bytes(body)
        return {"digest": digest(body), "size": len(body)}

    index, manifest = json.loads((folder / "index.json").read_text()), top(folder)
    edit(config := blob(folder, manifest["config"]))
    manifest["config"] |= stored(config)
    index["manifests"][0] |= stored(manifest)
    (folder / "index.json").write_text(json.dumps(index))


def test_an_imported_layer_is_not_put_on_another_run_of_the_step_below(history: History, one_stage: Project) -> None:
    edited = with_version(one_stage, "app", 1)
    exported = history.build(Build(1, edited, export="registry"))
    local = history.build(Build(0, one_stage))
    assert history.build(Build(0, edited, imports=("registry",))).facts == exported.facts
    assert history.build(Build(0, one_stage, imports=("registry",))).facts == local.facts


@pytest.mark.parametrize("option", ["", "--no-cache"])
@pytest.mark.parametrize("failing_engine", [0, 1])
def test_a_failed_build_displaces_no_result(
    history: History, one_stage: Project, option: str, failing_engine: int
) -> None:
    good = history.build(Build(0, one_stage, export="registry"))
    history.build(Build(failing_engine, one_stage, export="registry", option=option, fails=True))
    for engine, imports in ((0, ()), (1, ("registry",)), (2, ("registry",))):
        assert history.build(Build(engine, one_stage, imports)).facts == good.facts


def test_importing_a_result_again_keeps_what_was_built_on_it(history: History, one_stage: Project) -> None:
    edited = with_version(one_stage, "make", 1)
    history.build(Build(0, one_stage, export="inline"))
    before = history.build(Build(1, edited, ("inline",)))
    history.build(Build(1, one_stage, ("inline",), export="classic"))
    assert history.build(Build(1, edited)).facts == before.facts


def test_a_failed_build_adds_its_last_stage_to_an_existing_minimal_cache(history: History, two_stages: Project) -> None:
    project = replace(two_stages, last=(*two_stages.last, Instruction("make", "run")))
    edited = with_version(project, "compile", 1)
    good = history.build(Build(0, project, export="registry"))
    history.build(Build(1, edited, ("registry",), export="registry", fails=True))
    resumed = history.build(Build(2, edited, ("registry",)))
    assert resumed.facts["compile"] == history.build(Build(1, edited)).facts["compile"]
    assert history.build(Build(2, project, ("registry",))).facts == good.facts


def with_workdir(project: Project) -> Project:
    return replace(project, last=(Instruction("directory", "workdir"), *project.last))


@pytest.mark.parametrize("option", ["", "--no-cache"])
def test_a_common_workdir_does_not_divide_the_caches_of_two_projects(
    history: History, one_stage: Project, option: str
) -> None:
    ours = with_workdir(one_stage)
    theirs = replace(ours, name=f"other-{ours.name}")
    history.prune(0, "all=1")
    exported = history.build(Build(0, theirs, export="registry"))
    local = history.build(Build(1, ours, option=option))
    assert history.build(Build(1, theirs, imports=("registry",))).facts == exported.facts
    assert history.build(Build(1, ours)).facts == local.facts


def test_a_refresh_outdates_a_step_on_another_run_of_its_workdir(history: History, one_stage: Project) -> None:
    project = with_workdir(one_stage)
    history.build(Build(0, project))
    refreshed = history.build(Build(1, with_version(project, "app", 1), export="registry", option="--no-cache"))
    assert history.build(Build(0, project, imports=("registry",))).facts["system"] == refreshed.facts["system"]


@pytest.mark.parametrize("mode", ["min", "max"])
@pytest.mark.parametrize("edited", ["compile", "make"])
def test_the_newer_cache_of_a_sibling_or_a_branch_takes_no_hits_away(
    history: History, two_stages: Project, edited: str, mode: str
) -> None:
    project = replace(two_stages, last=(*two_stages.last, Instruction("make", "run")))
    sibling = with_version(project, edited, 1)
    caches = ("registry", "second-registry")
    own = history.build(Build(0, project, export=caches[0], mode=mode))
    other = history.build(Build(1, sibling, export=caches[1], mode=mode))
    assert history.build(Build(2, project, caches)).facts == own.facts
    assert history.build(Build(2, sibling, caches)).facts == other.facts


@pytest.mark.parametrize("cache", ["registry", "inline"])
def test_a_warm_engine_follows_a_refresh_and_stays_there(history: History, two_stages: Project, cache: str) -> None:
    """With `inline`, it also has an older image of the cache's name."""
    history.build(Build(0, two_stages, export=cache))
    refreshed = history.build(Build(1, two_stages, export=cache, option="--no-cache"))
    assert history.build(Build(0, two_stages, imports=(cache,))).facts == refreshed.facts
    history.build(Build(0, two_stages))


def test_rebuilding_a_stage_invalidates_all_cached_copies_from_it(history: History, two_stages: Project) -> None:
    """A minimal cache has a copy of one file of the first stage, and a changed step mounts that stage."""
    project = replace(two_stages, last=(two_stages.last[0], Instruction("program", "mount")))
    history.build(Build(0, project, export="registry"))
    history.build(Build(1, with_version(project, "program", 1), imports=("registry",)))


def test_engines_that_share_a_minimal_cache_keep_their_own_first_stages(history: History, two_stages: Project) -> None:
    builds = (
        Build(version % 2, with_version(two_stages, "compile", version), ("registry",), export="registry")
        for version in range(4)
    )
    tools = [history.build(build).facts["tools"] for build in builds]
    assert tools[2:] == tools[:2]


def test_a_cache_entry_dated_in_the_future_does_not_override_the_local_result(
    history: History, one_stage: Project, tmp_path: Path
) -> None:
    def postdate(config: dict[str, Any]) -> None:
        for step in config[FIELD]:
            step["made_at"] = step["not_before"] = (1 << 63) - 1

    local = history.build(Build(0, one_stage))
    exported = history.build(Build(1, one_stage, export="local"))
    edit_cache(tmp_path / "cache", postdate)
    assert history.build(Build(0, one_stage, imports=("local",))).facts == local.facts
    assert history.build(Build(2, one_stage, imports=("local",))).facts == exported.facts, "there is no other"


def test_a_refresh_outdates_an_imported_result_that_was_dated_in_the_future(
    history: History, one_stage: Project, tmp_path: Path
) -> None:
    def postdate(config: dict[str, Any]) -> None:
        for step in config[FIELD]:
            step["made_at"] = due_ns

    history.build(Build(1, one_stage, export="local"))
    due_ns = time.time_ns() + 8 * SECOND_NS
    edit_cache(tmp_path / "cache", postdate)
    history.build(Build(0, one_stage, imports=("local",)))
    refreshed = history.build(Build(0, one_stage, option="--no-cache"))
    time.sleep(max(due_ns - time.time_ns(), 0) / SECOND_NS)  # until the date is no longer in the future
    assert history.build(Build(0, one_stage)).facts == refreshed.facts


def test_a_damaged_layer_invalidates_the_layers_above_it(history: History, one_stage: Project, tmp_path: Path) -> None:
    def lose_first_layer(config: dict[str, Any]) -> None:
        first = min(config[FIELD], key=lambda step: step["made_at"])
        layer = top(tmp_path / "cache")["layers"][
            config["rootfs"]["diff_ids"].index(first["outputs"]["0"]["layers"][0])
        ]
        (tmp_path / "cache/blobs" / layer["digest"].replace(":", "/")).write_bytes(bytes(layer["size"]))

    history.build(Build(0, one_stage, export="local"))
    edit_cache(tmp_path / "cache", lose_first_layer)
    assert "ERROR" in history.build(Build(1, one_stage, imports=("local",))).output


@pytest.mark.parametrize("kind", ["secret", "ssh"])
def test_a_cached_step_with_a_secret_or_an_agent_keeps_the_layers_below_it(history: History, kind: str) -> None:
    project = Project(kind, (), (Instruction("system", "run"), Instruction("make", "run", mount=kind)))
    exported = history.build(Build(0, project, export="registry"))
    assert history.build(Build(1, project, imports=("registry",))).facts == exported.facts


def test_a_result_that_was_made_on_other_layers_is_not_restored(
    history: History, one_stage: Project, tmp_path: Path
) -> None:
    def swap_results(config: dict[str, Any]) -> None:
        first, _, last = sorted(config[FIELD], key=lambda step: step["made_at"])
        last["outputs"] = first["outputs"]

    exported = history.build(Build(0, one_stage, export="local"))
    edit_cache(tmp_path / "cache", swap_results)
    outcome = history.build(Build(1, one_stage, imports=("local",)))
    assert "WARNING: ignoring a cached result of this step" in outcome.output
    assert outcome.facts["system"] == exported.facts["system"]
    assert outcome.facts["make"] != exported.facts["make"]


@pytest.mark.parametrize("field", OLD_FIELDS)
def test_an_export_of_an_earlier_version_is_ignored(
    field: str, history: History, one_stage: Project, tmp_path: Path
) -> None:
    exported = history.build(Build(0, one_stage, export="local"))
    edit_cache(tmp_path / "cache", lambda config: config.update({field: config.pop(FIELD)}))
    outcome = history.build(Build(1, one_stage, imports=("local",)))
    assert outcome.facts["system"] != exported.facts["system"]
    assert outcome.output.count("WARNING: ignoring a cache") == 1
