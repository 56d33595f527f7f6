"""Draw a line chart of durations against the size of a store, in the style of `ratio_chart`."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from html import escape
from typing import Final

from scripts.ratio_chart import STYLE, WIDTH

HEIGHT: Final = 270
"""In pixels, like all lengths here."""
LEFT: Final = 48
RIGHT: Final = WIDTH - 28
TOP: Final = 80
BOTTOM: Final = HEIGHT - 28
LEGEND_Y: Final = 58
LEGEND_ENTRY_WIDTH: Final = 88
MAX_GRID_STEPS: Final = 5
LINE_STYLES: Final = (
    ("#6384e8", "none"),
    ("#d9822b", "none"),
    ("#3a9e74", "5 3"),
    ("#b666c4", "2 2"),
)
"""Colors and dash patterns. The dashes help readers who cannot tell the colors apart."""

Line = Mapping[float, float]
"""Seconds by gigabytes."""


def choose_grid_step(highest: float) -> float:
    power = 10.0 ** math.floor(math.log10(highest / MAX_GRID_STEPS))
    return next(n * power for n in (1, 2, 5, 10) if n * power * MAX_GRID_STEPS >= highest)


def draw_grid(step: float, steps: int) -> Iterator[str]:
    for index in range(steps + 1):
        y = BOTTOM - (BOTTOM - TOP) * index / steps
        yield f'<path d="M{LEFT} {y:.1f}H{RIGHT}" stroke="currentColor" opacity="0.15"/>'
        yield f'<text x="{LEFT - 6}" y="{y + 4:.1f}" text-anchor="end">{index * step:,g}</text>'


def draw_line(index: int, label: str, points: list[tuple[float, float]]) -> Iterator[str]:
    """Draw a line through points in pixels, and its entry in the legend."""
    color, dashes = LINE_STYLES[index]
    stroke = f'fill="none" stroke="{color}" stroke-width="2" stroke-dasharray="{dashes}"'
    left = 12 + index * LEGEND_ENTRY_WIDTH
    yield f'<path d="M{left} {LEGEND_Y - 4}h14" {stroke}/>'
    yield f'<text x="{left + 18}" y="{LEGEND_Y}">{escape(label)}</text>'
    yield f'<polyline points="{" ".join(f"{x:.1f},{y:.1f}" for x, y in points)}" {stroke}/>'
    for x, y in points:
        yield f'<circle cx="{x:.1f}" cy="{y:.1f}" r="3" fill="{color}"/>'


def draw_plot(lines: Mapping[str, Line]) -> Iterator[str]:
    sizes = sorted({size for line in lines.values() for size in line})
    highest = max(1, *(seconds for line in lines.values() for seconds in line.values()))
    step = choose_grid_step(highest)
    steps = math.ceil(highest / step)
    x = {size: LEFT + (RIGHT - LEFT) * size / sizes[-1] for size in sizes}
    scale = (BOTTOM - TOP) / (steps * step)
    yield from draw_grid(step, steps)
    for size in sizes:
        yield f'<text x="{x[size]:.1f}" y="{BOTTOM + 17}" text-anchor="middle">{size:g} GB</text>'
    for index, (label, line) in enumerate(lines.items()):
        points = [(x[size], BOTTOM - line[size] * scale) for size in sorted(line)]
        yield from draw_line(index, label, points)


def draw_line_chart(title: str, subtitle: str, lines: Mapping[str, Line]) -> str:
    """Return an SVG image. Both axes are linear, so proportional growth is a straight line."""
    plot = "\n".join(draw_plot(lines))
    return f"""\
<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{HEIGHT}"
 viewBox="0 0 {WIDTH} {HEIGHT}">
{STYLE}
<rect class="card" width="100%" height="100%" rx="6"/>
<text x="12" y="22" font-size="14" font-weight="bold">{escape(title)}</text>
<text x="12" y="39">{escape(subtitle)}</text>
{plot}
</svg>
"""
