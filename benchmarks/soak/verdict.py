"""Decides whether the samples of a soak test level off. Pure.

The first third of the time is for caches and limits to fill. A measure levels off if its median in the last third
exceeds that in the middle third by no more than its tolerance. The history cannot level off, because it keeps something
of every event, so it has a limit for each event instead.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median

from benchmarks.soak.samples import MIB, Sample

BUSY_LOAD = 0.75
"""From this load per CPU, wall times say more about the machine than about the engine."""
SAMPLES_MIN = 9
FULL_MINUTES = 60


@dataclass(frozen=True)
class Measure:
    """A column of the samples.

    Attributes:
        tolerance: By how much it may grow, in its unit.
        share: By which share of its value it may grow in addition.
        bytes_per_event: If it is not expected to level off: by how much it may grow with each event.
        needs_full_run: A shorter run says nothing about it, because caches still fill, and the history has not been
            archived or compressed yet.
    """

    title: str
    tolerance: float = 0
    share: float = 0
    bytes_per_event: int = 0
    needs_full_run: bool = False


MEASURES = {
    "engine_mib": Measure("Memory of the engine (MiB)", 2, needs_full_run=True),
    "helpers_mib": Measure("Memory of its helpers (MiB)", 1),
    "threads": Measure("Threads", 3),
    "engine_descriptors": Measure("Descriptors of the engine", 2),
    "helpers_descriptors": Measure("Descriptors of its helpers", 2),
    "kernel_objects": Measure("Objects in the kernel", 2),
    "start_ms": Measure("A start (ms)", share=0.25),
    "start_cpu_ms": Measure("Engine's CPU time for a start (ms)", share=0.25),
    "files_mib": Measure("Images, containers, caches (MiB)", 2, needs_full_run=True),
    "log_mib": Measure("events.db (MiB)", share=0.1, needs_full_run=True),
    "archive_mib": Measure("Archive (MiB)", bytes_per_event=100, needs_full_run=True),
    "feed_mib": Measure("Messages of /events (MiB)", bytes_per_event=50, needs_full_run=True),
}


@dataclass(frozen=True)
class Finding:
    """The result for one measure. `middle` and `last` are its medians in these thirds."""

    title: str
    middle: float
    last: float
    text: str
    has_failed: bool


def judge(samples: Sequence[Sample]) -> list[Finding]:
    """Return a finding for each measure. There must be SAMPLES_MIN samples."""
    third_s = samples[-1]["seconds"] / 3
    middle = [sample for sample in samples if third_s < sample["seconds"] <= 2 * third_s]
    last = [sample for sample in samples if sample["seconds"] > 2 * third_s]
    return [_finding(name, middle, last) for name in MEASURES]


def _finding(name: str, middle: Sequence[Sample], last: Sequence[Sample]) -> Finding:
    def medians(column: str) -> tuple[float, float]:
        return median(sample[column] for sample in middle), median(sample[column] for sample in last)

    measure = MEASURES[name]
    before, after = medians(name)
    if measure.needs_full_run and last[-1]["seconds"] < 60 * FULL_MINUTES:
        has_failed = False
        text = f"not judged: it needs a run of {FULL_MINUTES} minutes"
    elif measure.bytes_per_event:
        per_event = _bytes_per_event(name, (*middle, *last))
        has_failed = per_event > measure.bytes_per_event
        text = f"grows by {per_event:.0f} bytes for each event (limit: {measure.bytes_per_event})"
    elif name == "start_ms" and max(medians("load_per_cpu")) >= BUSY_LOAD:
        has_failed = False
        text = "not judged: the machine was busy"
    else:
        allowed = measure.tolerance + measure.share * before
        has_failed = after - before > allowed
        text = f"{'grows' if has_failed else 'levels off'}: {after - before:+.1f} (limit: {allowed:+.1f})"
    return Finding(measure.title, before, after, text, has_failed)


def _bytes_per_event(name: str, samples: Sequence[Sample]) -> float:
    """Return the growth of a file. The archive grows in steps, so it is measured between the ends of two steps."""
    first, last = samples[0], samples[-1]
    if name == "archive_mib":
        ends = list({sample["segments"]: sample for sample in samples}.values())[:-1]
        first, last = (ends[0], ends[-1]) if len(ends) > 1 else (first, last)
    return (last[name] - first[name]) * MIB / max(1, last["events"] - first["events"])


def table(samples: Sequence[Sample]) -> str:
    """Return the findings as Markdown, after a sentence about the load."""
    end = samples[-1]
    lines = [
        f"In {end['seconds'] / 60:.0f} minutes, {len(samples):,} rounds with {end['steps']:,.0f} steps recorded "
        f"{end['events']:,.0f} events and used {100 * end['cpu_seconds'] / end['seconds']:.0f} % of one core. "
        f"{end['failed_steps']:,.0f} steps failed.",
        "",
        "| measure | middle third | last third | result |",
        "|---|--:|--:|---|",
    ]
    for finding in judge(samples):
        text = f"**{finding.text}**" if finding.has_failed else finding.text
        lines.append(f"| {finding.title} | {finding.middle:.1f} | {finding.last:.1f} | {text} |")
    return "\n".join([*lines, ""])
