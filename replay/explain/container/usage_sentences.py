"""Describes the memory, CPU, disk and network use of a container's last finished run.

Values that the host did not measure are left out.
"""

from collections.abc import Iterator, Sequence
from itertools import pairwise

from engine.aggregates.values.container.usage import Usage
from engine.lib.clock import SECOND_NS
from replay.explain.container.exit_sentences import size
from replay.explain.container.runs import ContainerHistory, Run
from replay.output.local_time import exact_duration

GROWTH = 1.02
"""A peak must exceed the one before by this factor to count as more."""
GROWING_RUNS_MIN = 3
CACHE_SHARE_MIN = 0.25
"""Cached files are mentioned from this share of the peak."""
DEFAULT_PERIOD_US = 100_000
"""The default period of a CPU limit."""


def usage_facts(history: ContainerHistory) -> Iterator[tuple[str, str]]:
    """Yield the lines of `replay why` about the memory, CPU, disk and network use of the last run that has exited."""
    ended = [run for run in history.runs if run.exited is not None]
    if not ended or (usage := ended[-1].usage) is None:
        return
    subject = "" if ended[-1] is history.runs[-1] else "the run before "
    lines = {
        "memory": _memory(ended, usage),
        "CPU": _cpu(ended[-1], usage),
        "disk": _traffic(read=usage.disk_read_bytes, wrote=usage.disk_written_bytes),
        "traffic": _traffic(received=usage.network_received_bytes, sent=usage.network_sent_bytes),
    }
    yield from ((name, subject + text) for name, text in lines.items() if text)


def _memory(ended: Sequence[Run], usage: Usage) -> str:
    peak = usage.memory_peak_bytes
    if not peak:
        return ""
    text = f"used {_share_of_limit(peak, ended[-1].state.host.memory)}"
    growing = _growing_runs(ended)
    if growing >= GROWING_RUNS_MIN:
        before = _rounded(ended[-growing - 1].memory_peak_bytes)
        text += f", and more in each of the last {growing} runs (up from {before})"
    if usage.memory_cache_bytes is not None and usage.memory_cache_bytes >= CACHE_SHARE_MIN * peak:
        text += f"; {_rounded(usage.memory_cache_bytes)} were cached files at the end"
    return text


def _share_of_limit(peak: int, limit: int) -> str:
    """Return `498 of 512 MiB`, `12 MiB of 2 GiB`, or `12 MiB at most` without a limit."""
    if limit <= 0:
        return f"{_rounded(peak)} at most"
    unit = size(limit).partition(" ")[2]
    return f"{_rounded(peak).removesuffix(' ' + unit)} of {size(limit)}"


def _growing_runs(ended: Sequence[Run]) -> int:
    """Count the latest runs that each used more memory than the run before."""
    count = 0
    for later, earlier in pairwise(run.memory_peak_bytes for run in reversed(ended)):
        if not 0 < earlier * GROWTH <= later:
            break
        count += 1
    return count


def _cpu(run: Run, usage: Usage) -> str:
    if usage.cpu_ns is None:
        return ""
    text = f"used {exact_duration(usage.cpu_ns)}"
    if not (usage.throttled_ns and usage.throttled_periods and run.length_ns):
        return text
    host = run.state.host
    period_us = host.cpu_period or DEFAULT_PERIOD_US
    # The kernel sums the time over all CPUs, so it can exceed that of the periods in which it happened.
    throttled_ns = min(usage.throttled_ns, usage.throttled_periods * period_us * 1000, run.length_ns)
    if percent := round(100 * throttled_ns / run.length_ns):
        cpus = host.nano_cpus / SECOND_NS or host.cpu_quota / period_us
        limit = f" by its limit of {cpus:.3g} CPU{'' if cpus == 1 else 's'}" if cpus > 0 else ""
        text += f", and was throttled for {percent} % of its time{limit}"
    return text


def _traffic(**bytes_by_verb: int | None) -> str:
    """Return `read 12 MiB and wrote 3 MiB`; "" if nothing was counted."""
    known = {verb: amount for verb, amount in bytes_by_verb.items() if amount is not None}
    return " and ".join(f"{verb} {_rounded(amount)}" for verb, amount in known.items()) if any(known.values()) else ""


def _rounded(amount: int) -> str:
    """Format a measured size with two or three digits: `498 MiB`, `1.4 GiB`."""
    number, _, unit = size(amount).partition(" ")
    return f"{round(float(number), 1 if float(number) < 10 else 0):g} {unit}"
