"""The suite does not run the benchmarks. It checks that they can be imported, and that the pages show their results."""

import ast
import importlib
from pathlib import Path
from types import ModuleType
from xml.etree import ElementTree

import pytest

from benchmarks.comparison import pages
from benchmarks.comparison.results import ISHMAEL, EngineResults, Results
from benchmarks.soak import verdict
from benchmarks.soak.chart import soak_chart
from tests.architecture.imports import ROOT


@pytest.mark.parametrize("path", sorted((ROOT / "benchmarks").glob("*.py")), ids=lambda path: path.stem)
def test_a_benchmark_uses_only_names_that_exist(path: Path) -> None:
    names = vars(importlib.import_module(f"benchmarks.{path.stem}"))
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
            module = names.get(node.value.id)
            if isinstance(module, ModuleType) and module.__name__.startswith(("engine.", "replay.")):
                assert hasattr(module, node.attr), f"line {node.lineno}"


def test_the_comparison_can_be_imported() -> None:
    importlib.import_module("benchmarks.comparison.__main__")


def test_the_pages_show_the_stored_results() -> None:
    expected = pages.render(Results.read(pages.RESULTS))
    stale = [path.name for path, text in expected.items() if path.read_text() != text]
    assert stale == [], "run `make bench BENCH=--pages-only`"


def test_the_table_shows_losses_failures_and_counts_that_were_not_reached() -> None:
    step = {"start_ms": [20.0], "list_ms": [5.0], "memory_mib": [90.0]}
    results = Results.read(pages.RESULTS)
    results.containers, results.growth_seconds = 1000, 60
    results.engines = {
        ISHMAEL: EngineResults(samples={"parallel_per_s": [60], "list_ms": [0.5, 0.6, 9]}, growth={1000: step}),
        "slow": EngineResults(samples={"list_ms": [0.2], "parallel_per_s": [6]}, growth={10: step, 640: step}),
        "broken": EngineResults(growth={10: step}, failures={"reads": "500", "parallel": "500", "growth": "500"}),
    }
    table = pages.full_table(results)
    assert table.splitlines()[2:4] == [
        "| List 100 containers | 0.60 ms | **0.20 ms** | failed | 0.33 |",
        "| Containers run by eight clients at once | **60/s** | 6.0/s | failed | 10.00 |",
    ]
    assert "1 are at least 2 and 1 are below 0.9. Their geometric mean is 1.83." in table.replace("\n", " ")
    assert "| Memory, with 1,000 running | 90 MiB | 90 MiB at 640† | failed after 10 |" in table
    assert "Did not reach 1,000 containers in 60 s." in table.replace("\n", " ")


def test_both_tables_name_the_client() -> None:
    results = Results.read(pages.RESULTS)
    results.clients, results.cli_start_ms = {"docker": "28.2.2", "compose": "2.26.1"}, 30
    for table in (pages.full_table(results), pages.small_table(results)):
        assert "docker CLI 28.2.2, whose own start takes 30 ms" in table.replace("\n", " ")


def test_the_soak_test_distinguishes_a_leak_from_a_growing_cache() -> None:
    importlib.import_module("benchmarks.soak.__main__")
    samples = [
        dict.fromkeys(verdict.MEASURES, 50.0)
        | {"seconds": 10 * n, "events": 300 * n, "segments": n // 50, "load_per_cpu": 0.2}
        | {"engine_mib": 80 + min(n, 100) / 5, "start_ms": 2000 if n == 300 else 20, "archive_mib": n // 50 * 0.5}
        | {"engine_descriptors": 80 + n // 30, "feed_mib": n / 10}
        for n in range(1, 361)
    ]
    failed = [finding.title for finding in verdict.judge(samples) if finding.has_failed]
    assert failed == ["Descriptors of the engine", "Messages of /events (MiB)"]
    assert not [finding for finding in verdict.judge(samples[:30]) if finding.has_failed]
    leaking = [sample | {"threads": sample["seconds"]} for sample in samples[:30]]
    assert [finding.title for finding in verdict.judge(leaking) if finding.has_failed] == ["Threads"]
    assert len(ElementTree.fromstring(soak_chart(samples)).findall(".//{*}polyline")) == len(verdict.MEASURES)


def test_no_two_lines_of_the_table_share_their_samples() -> None:
    metrics = [row.metric for row in (*pages.ROWS, *pages.OWN_ROWS)]
    assert sorted(metrics) == sorted(set(metrics))
