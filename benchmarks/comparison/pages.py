"""Writes the figures of README.md and docs/performance.md from the raw results."""

import math
import textwrap
from pathlib import Path
from statistics import geometric_mean, median
from typing import NamedTuple

from benchmarks.comparison.chart import growth_chart
from benchmarks.comparison.commands import SCENES
from benchmarks.comparison.results import GROWTH, ISHMAEL, EngineResults, Results

ROOT = Path(__file__).parents[2]
RESULTS = ROOT / "benchmarks/results.json"
START, END = "<!-- bench:start -->", "<!-- bench:end -->"


class Row(NamedTuple):
    """A line of the table. `measure` is the one that produces the metric."""

    measure: str
    metric: str
    title: str
    is_in_readme: bool = False


ROWS = [
    Row("cli", "cli_run_ms", "`docker run --rm`", is_in_readme=True),
    Row("compose", "compose_up_ms", "`docker compose up`, 20 services", is_in_readme=True),
    Row("run", "run_ms", "Create, start, wait and remove"),
    Row("run", "remove_ms", "Remove a stopped container"),
    Row("parallel", "parallel_per_s", "Containers run by eight clients at once"),
    Row("exec", "exec_ms", "Exec"),
    Row("binary-output", "binary_output_cpu_ms", "Log 50 MB of binary output: CPU time"),
    Row("reads", "list_ms", "List 100 containers"),
    Row("images", "load_ms", "Load an image of 50 MB"),
    Row("images", "pull_ms", "Pull an image of 50 MB from a local registry"),
    Row("build", "build_ms", "Build six steps, without cache or BuildKit"),
    Row("cached-build", "cached_build_cpu_ms", "Build and push 200 MB from a cache, on an empty engine: CPU time"),
    Row("cached-build", "cached_build_mib", "Build and push 200 MB from a cache: disk space"),
    Row("real-size", "real_pull_ms", "Pull an image of 1 GB", is_in_readme=True),
    Row("real-size", "real_build_ms", "Build an image of 1 GB"),
    Row("real-size", "real_push_ms", "Push an image of 1 GB"),
    Row("real-size", "real_build_and_push_ms", "Build and push an image of 1 GB"),
    Row("real-size", "real_rebuild_ms", "Rebuild with one of 13,000 files changed", is_in_readme=True),
    Row("restart", "engine_start_ms", "Start the engine with 100 containers"),
    Row("idle-writes", "idle_mb_a_day", "Written to disk in a day, idle"),
    Row("health-writes", "health_mb_a_day", "Written to disk in a day with 30 health checks", is_in_readme=True),
    Row("memory", "idle_mib", "Memory when idle", is_in_readme=True),
    Row("memory", "running_mib", "Memory with 20 running containers"),
]
PING_TITLE = "2,000 pings on one connection"


def _scene_rows(*, is_own: bool) -> list[Row]:
    return [
        Row(name, case.title, case.title, is_in_readme=case.title == PING_TITLE)
        for name, scene in SCENES.items()
        if scene.is_own == is_own
        for case in scene.cases
    ]


ROWS += _scene_rows(is_own=False)
OWN_ROWS = _scene_rows(is_own=True)
"""The first is the command with which the others are compared."""
NOT_TIMES = ("_mib", "_mb_a_day")
SLOWER_BELOW = 0.9
GROWTH_TITLES = {"start_ms": "Start one more", "list_ms": "List", "memory_mib": "Memory"}


def quantity(value: float, metric: str) -> str:
    if metric.endswith("_per_s"):
        unit = "/s"
    elif metric.endswith("_mib"):
        unit = " MiB"
    elif metric.endswith("_mb_a_day"):
        unit = " MB"
    elif value >= 1000:
        value, unit = value / 1000, " s"
    else:
        unit = " ms"
    decimals = 0 if value >= 10 else 1 if value >= 1 else 2
    return f"{value:,.{decimals}f}{unit}"


def cells(metric: str, samples: list[list[float] | str]) -> list[str]:
    """Return each engine's median, with the best in bold. A text stands for missing samples, and is kept."""
    medians = [values if isinstance(values, str) else median(values) for values in samples]
    numbers = [value for value in medians if not isinstance(value, str)]
    best = (max if metric.endswith("_per_s") else min)(numbers, default=0)
    texts = [value if isinstance(value, str) else quantity(value, metric) for value in medians]
    return [f"**{text}**" if len(numbers) > 1 and text == quantity(best, metric) else text for text in texts]


def ratio(results: Results, row: Row) -> float | None:
    """Return how many times better Ishmael is than the first peer; None if a figure is missing or zero."""
    engines = list(results.engines.values())[:2]
    medians = [median(engine.samples.get(row.metric, [0])) for engine in engines if row.measure not in engine.failures]
    if len(medians) < 2 or not all(medians):
        return None
    ours, theirs = medians
    return ours / theirs if row.metric.endswith("_per_s") else theirs / ours


def samples_of(engine: EngineResults, row: Row) -> list[float] | str:
    """Return an engine's samples, or the text that stands in their place."""
    return "failed" if row.measure in engine.failures else engine.samples.get(row.metric, "")


def measured_lines(results: Results, rows: list[Row]) -> list[list[str]]:
    lines = []
    for row in rows:
        samples = [samples_of(engine, row) for engine in results.engines.values()]
        if any(samples):
            factor = ratio(results, row)
            lines.append([row.title, *cells(row.metric, samples), f"{factor:.2f}" if factor else ""])
    return lines


def own_table(results: Results) -> str:
    """Return the table of the commands that dockerd lacks, after an empty line; "" if they were not measured."""
    own_metrics = {row.metric for row in OWN_ROWS}
    engines = {name: engine for name, engine in results.engines.items() if own_metrics & engine.samples.keys()}
    if ISHMAEL not in engines:
        return ""
    base = engines[ISHMAEL].samples.get(OWN_ROWS[0].metric)
    lines = []
    for row in OWN_ROWS:
        samples = [samples_of(engine, row) for engine in engines.values()]
        factor = f"{median(samples[0]) / median(base):.1f}" if base and isinstance(samples[0], list) else ""
        if any(samples):
            lines.append([row.title, *cells(row.metric, samples), factor])
    return "\n\n" + table(["Ishmael's own commands", *engines, "times `docker ps`"], lines)


def ratios_note(results: Results) -> str:
    """Return sentences that sum up the ratios, with a space after them; "" if there are none."""
    factors = [factor for row in ROWS if not row.metric.endswith(NOT_TIMES) and (factor := ratio(results, row))]
    if not factors:
        return ""
    slower, twice = sum(factor < SLOWER_BELOW for factor in factors), sum(factor >= 2 for factor in factors)
    return (
        f"The ratio is the figure of {list(results.engines)[1]} over {ISHMAEL}'s, so more is better. Of {len(factors)} "
        f"ratios of times, {twice} are at least 2 and {slower} are below {SLOWER_BELOW}. Their geometric mean is "
        f"{geometric_mean(factors):.2f}. "
    )


def growth_lines(results: Results) -> list[list[str]]:
    def samples(engine: EngineResults, metric: str) -> list[float] | str:
        reached = max(engine.growth, default=0)
        if reached == results.containers:
            return engine.growth[reached][metric]
        if GROWTH in engine.failures:
            return f"failed after {reached}"
        return f"{quantity(median(engine.growth[reached][metric]), metric)} at {reached}†"

    engines = results.engines.values()
    if not any(engine.growth for engine in engines):
        return []
    return [
        [
            f"{title}, with {results.containers:,} running",
            *cells(metric, [samples(engine_results, metric) for engine_results in engines]),
            "",
        ]
        for metric, title in GROWTH_TITLES.items()
    ]


def table(titles: list[str], lines: list[list[str]]) -> str:
    head = [titles, ["---", *["--:"] * (len(titles) - 1)]]
    return "\n".join(f"| {' | '.join(line)} |" for line in head + lines)


def caveat(results: Results) -> str:
    """Return a warning if the run was shortened."""
    return "**These figures come from a shortened trial run, and are not reliable.** " if results.rounds < 1 else ""


def clients_note(results: Results) -> str:
    """Return a sentence that names the clients, after a space; "" if no engine has started."""
    if not results.clients:
        return ""
    start = f", whose own start takes {results.cli_start_ms} ms of CPU time," if results.cli_start_ms else ""
    return (
        f" The clients are the docker CLI {results.clients['docker']}{start} and Compose {results.clients['compose']}."
    )


def floor_note(results: Results) -> str:
    """Return a sentence about the work that no pull can avoid, with a space after it; "" if it was not measured."""
    texts = []
    for metric in ("floor_sha256_ms", "floor_tar_ms"):
        if samples := [value for engine in results.engines.values() for value in engine.samples.get(metric, ())]:
            texts.append(quantity(median(samples), metric))
    return "One SHA-256 of the 1 GB took {}, and one `tar -x` {}. ".format(*texts) if texts else ""


def full_table(results: Results) -> str:
    worst_first = sorted(ROWS, key=lambda row: ratio(results, row) or math.inf)
    body = table(["", *results.engines, "ratio"], measured_lines(results, worst_first) + growth_lines(results))
    machine = results.machine
    note = f"{caveat(results)}Medians; the best of each line is bold. {ratios_note(results)}"
    if "†" in body:
        note += f"† Did not reach {results.containers:,} containers in {results.growth_seconds:g} s. "
    note += floor_note(results)
    note += (
        f"Measured on {results.date} with {ISHMAEL} {results.engines[ISHMAEL].versions.get(ISHMAEL, '')} on "
        f"{machine.cores} cores ({machine.processor}), {machine.memory_gib} GiB, {machine.system}, Linux "
        f"{machine.kernel.partition('-')[0]}, cgroup v{machine.cgroup_version} and {machine.filesystem}."
        f"{clients_note(results)}"
    )
    return f"{body}\n\n{textwrap.fill(note, 120)}{own_table(results)}"


def small_table(results: Results) -> str:
    """Return the README's table."""
    body = table(["", *results.engines, "ratio"], measured_lines(results, [row for row in ROWS if row.is_in_readme]))
    note = f"{caveat(results)}Medians on {results.machine.cores} cores; the best of each line is bold."
    return f"{body}\n\n{textwrap.fill(note + clients_note(results), 120)}"


def with_figures(page: Path, figures: str) -> str:
    """Return the text of a page with other figures between its marks."""
    before, _, rest = page.read_text().partition(START)
    _, has_marks, after = rest.partition(END)
    if not has_marks:
        raise ValueError(f"{page} lacks {START} and {END}")
    return f"{before}{START}\n\n{figures}\n\n{END}{after}"


def render(results: Results) -> dict[Path, str]:
    """Return the contents that each file should have."""
    readme, performance = ROOT / "README.md", ROOT / "docs/performance.md"
    return {
        readme: with_figures(readme, small_table(results)),
        performance: with_figures(performance, full_table(results)),
        ROOT / "docs/performance.svg": growth_chart(results),
    }


def write(results: Results) -> None:
    for path, text in render(results).items():
        path.write_text(text)
