"""An SVG chart of the samples of a soak test, with a panel for each measure."""

import math
from collections.abc import Sequence

from benchmarks.comparison.chart import COLORS, text
from benchmarks.soak.samples import Sample
from benchmarks.soak.verdict import MEASURES

COLUMNS = 3
PANEL_WIDTH, PANEL_HEIGHT = 280, 165
LEFT, RIGHT, TOP, BOTTOM = 45, 260, 32, 135
"""The edges of the plot within a panel."""


def ticks(highest: float, count_max: int) -> list[float]:
    """Return round values from zero to at least `highest`."""
    rough = (highest or 1) / count_max
    power = 10 ** math.floor(math.log10(rough))
    step = next(factor * power for factor in (1, 2, 5, 10) if factor * power >= rough)
    return [number * step for number in range(math.ceil((highest or 1) / step) + 1)]


def panel(samples: Sequence[Sample], name: str) -> list[str]:
    measure = MEASURES[name]
    minutes = samples[-1]["seconds"] / 60
    y_ticks = ticks(max(sample[name] for sample in samples), 4)

    def x(minute: float) -> float:
        return round(LEFT + (RIGHT - LEFT) * minute / minutes, 1)

    def y(value: float) -> float:
        return round(BOTTOM - (BOTTOM - TOP) * value / y_ticks[-1], 1)

    elements = [
        text((LEFT + RIGHT) / 2, TOP - 12, measure.title, weight="bold"),
        f'<path d="M{LEFT} {TOP}H{x(minutes / 3)}V{BOTTOM}H{LEFT}z" fill="#f3f3f3"/>',
    ]
    for tick in y_ticks:
        elements += [
            f'<path d="M{LEFT} {y(tick)}H{RIGHT}" stroke="#ddd"/>',
            text(LEFT - 8, y(tick) + 4, f"{tick:g}", "end"),
        ]
    for tick in ticks(minutes, 4):
        if tick <= minutes * 1.02:
            elements.append(text(x(tick), BOTTOM + 16, f"{tick:g} min" if tick else "0"))
    line = " ".join(f"{x(sample['seconds'] / 60)},{y(sample[name])}" for sample in samples)
    color = COLORS[1 if measure.bytes_per_event else 0]
    return [*elements, f'<polyline points="{line}" fill="none" stroke="{color}" stroke-width="1.5"/>']


def soak_chart(samples: Sequence[Sample]) -> str:
    width = PANEL_WIDTH * COLUMNS
    height = PANEL_HEIGHT * math.ceil(len(MEASURES) / COLUMNS)
    elements = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}" height="{height}" '
        'font-family="sans-serif" font-size="12" fill="#222">',
        f'<rect width="{width}" height="{height}" rx="4" fill="#fff"/>',
    ]
    for number, name in enumerate(MEASURES):
        row, column = divmod(number, COLUMNS)
        elements += [
            f'<g transform="translate({PANEL_WIDTH * column} {PANEL_HEIGHT * row})">',
            *panel(samples, name),
            "</g>",
        ]
    return "\n".join([*elements, "</svg>", ""])
