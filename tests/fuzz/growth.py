"""Detects time and memory that grow faster than the input.

The fuzzer's inputs are too small to show quadratic cost. So a part of an input is repeated until it has two larger
sizes, and the costs of these are compared. Time is CPU time, so a busy machine changes little.
"""

import random
import time
import tracemalloc

from tests.fuzz.targets import Target

SMALL_SIZES = (256, 1 << 10, 4 << 10, 16 << 10)
MEASURABLE_S = 0.005
"""The smaller size is the first that takes so long."""
FACTOR = 8
GROWTH_MAX = 3 * FACTOR
"""Linear cost grows by FACTOR, quadratic cost by its square."""
NOTICEABLE_S = 0.1
BASE_MEMORY_BYTES = 4 << 20
MEMORY_PER_BYTE = 1000
"""Generous, because a line of a few bytes can become several objects."""


def check_growth(target: Target, data: bytes) -> None:
    """Raises AssertionError. The repeated part depends only on `data`, so a failure can be reproduced."""
    if not data:
        return
    choices = random.Random(data)
    start = choices.randrange(len(data))
    part = data[start : start + choices.choice((1, 1, 2, 3, 4, 8, 16, 512))]
    if choices.random() < 0.25:
        start = data.rfind(b"\n", 0, start) + 1
        part = data[start:].splitlines(keepends=True)[0]
    for size in SMALL_SIZES:
        repeats = size // len(part) + 1
        small = data[:start] + part * repeats + data[start:]
        if _cpu_s(target, small) > MEASURABLE_S:
            break
    large = data[:start] + part * repeats * FACTOR + data[start:]
    what = f"with {part[:40]!r} repeated at byte {start}"
    if _cpu_s(target, large) > NOTICEABLE_S:
        small_s = max(_cpu_s(target, small) for _ in range(2))
        large_s = min(_cpu_s(target, large) for _ in range(2))
        assert large_s < max(NOTICEABLE_S, GROWTH_MAX * small_s), f"{small_s:.3f} s, then {large_s:.3f} s {what}"
    for sample in (data, small):
        peak = _peak_bytes(target, sample)
        assert peak < BASE_MEMORY_BYTES + MEMORY_PER_BYTE * len(sample), f"{peak} bytes for {len(sample)} {what}"


def _cpu_s(target: Target, data: bytes) -> float:
    started_at = time.thread_time()
    target(data)
    return time.thread_time() - started_at


def _peak_bytes(target: Target, data: bytes) -> int:
    tracemalloc.start()
    try:
        target(data)
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
