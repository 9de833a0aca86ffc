"""An SVG chart of how start, list and memory grow with the number of running containers."""

import math
from html import escape
from statistics import median

from benchmarks.comparison.results import Results

PANELS = {"start_ms": "Start one more (ms)", "list_ms": "List (ms)", "memory_mib": "Memory (MiB)"}
COLORS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7")
"""From the palette of Okabe and Ito, which colour-blind readers can tell apart."""
PANEL_WIDTH, HEIGHT = 280, 240
LEFT, RIGHT, TOP, BOTTOM = 55, 260, 55, 200
"""The edges of the plot within a panel."""


class LogAxis:
    """Maps values to pixels, between the powers of ten that enclose them."""

    def __init__(self, values: list[float], first_pixel: float, last_pixel: float) -> None:
        self._lowest = math.floor(math.log10(min(values)))
        self._highest = max(math.ceil(math.log10(max(values))), self._lowest + 1)
        self._first_pixel = first_pixel
        self._decade_pixels = (last_pixel - first_pixel) / (self._highest - self._lowest)
        self.ticks = [10**exponent for exponent in range(self._lowest, self._highest + 1)]

    def pixel(self, value: float) -> float:
        return round(self._first_pixel + (math.log10(value) - self._lowest) * self._decade_pixels, 1)


def text(x: float, y: float, content: str, anchor: str = "middle", weight: str = "normal") -> str:
    return f'<text x="{x:g}" y="{y:g}" text-anchor="{anchor}" font-weight="{weight}">{escape(content)}</text>'


def panel(results: Results, metric: str) -> list[str]:
    curves = [
        {count: median(samples[metric]) for count, samples in engine.growth.items()}
        for engine in results.engines.values()
    ]
    if not any(curves):
        return []
    x_axis = LogAxis([count for curve in curves for count in curve], LEFT, RIGHT)
    y_axis = LogAxis([value for curve in curves for value in curve.values()], BOTTOM, TOP)
    middle = (LEFT + RIGHT) / 2
    elements = [text(middle, TOP - 12, PANELS[metric], weight="bold"), text(middle, BOTTOM + 32, "running containers")]
    elements += [text(x_axis.pixel(tick), BOTTOM + 16, f"{tick:,}") for tick in x_axis.ticks]
    for tick in y_axis.ticks:
        y = y_axis.pixel(tick)
        elements += [f'<path d="M{LEFT} {y}H{RIGHT}" stroke="#ddd"/>', text(LEFT - 8, y + 4, f"{tick:,}", "end")]
    for curve, color in zip(curves, COLORS, strict=False):
        points = [(x_axis.pixel(count), y_axis.pixel(value)) for count, value in curve.items()]
        line = " ".join(f"{x},{y}" for x, y in points)
        elements.append(f'<polyline points="{line}" fill="none" stroke="{color}" stroke-width="2"/>')
        elements += [f'<circle cx="{x}" cy="{y}" r="3" fill="{color}"/>' for x, y in points]
    return elements


def growth_chart(results: Results) -> str:
    width = PANEL_WIDTH * len(PANELS)
    elements = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {HEIGHT}" width="{width}" height="{HEIGHT}" '
        'font-family="sans-serif" font-size="12" fill="#222">',
        f'<rect width="{width}" height="{HEIGHT}" rx="4" fill="#fff"/>',
    ]
    for number, (name, color) in enumerate(zip(results.engines, COLORS, strict=False)):
        x = LEFT + 160 * number
        elements += [f'<circle cx="{x}" cy="15" r="5" fill="{color}"/>', text(x + 10, 19, name, "start")]
    for number, metric in enumerate(PANELS):
        elements += [f'<g transform="translate({PANEL_WIDTH * number})">', *panel(results, metric), "</g>"]
    return "\n".join([*elements, "</svg>", ""])
