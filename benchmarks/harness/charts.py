"""Draw SVG charts of cost by table size, and of heartbeat throughput by number of callers."""

import math
from collections import defaultdict
from collections.abc import Sequence
from html import escape

from benchmarks.harness.report import Report
from benchmarks.workloads.direct_calls import ASYNCPG, CHART_TASKS, HEARTBEAT, PSYCOPG, UNBATCHED, workload_name
from benchmarks.workloads.growth import Point

WIDTH = 280
HEIGHT = 180
MARGIN = 36
COLUMNS = 3
_LIBRARY = "#0b62c4"
_PLAIN = "#8a8a8a"
_CALLERS_WIDTH = 760
_CALLERS_HEIGHT = 380
_PLOT_LEFT = 64
_PLOT_RIGHT = 490
_PLOT_TOP = 48
_PLOT_BOTTOM = 330
_LABEL_HEIGHT = 15
_MAX_GRID_STEPS = 7
_BASELINE_STYLES = {
    UNBATCHED: (f"mesh_storage, {UNBATCHED}", _LIBRARY, "5 4"),
    ASYNCPG: (ASYNCPG, "#b45309", "none"),
    PSYCOPG: (PSYCOPG, "#555555", "none"),
}
"""The label, color and dash pattern of each baseline's line."""


def draw(points: Sequence[Point]) -> str:
    """Return the SVG that plots the growth of each workload for the library and plain psycopg."""
    by_workload: dict[str, list[Point]] = defaultdict(list)
    for point in points:
        by_workload[point.workload].append(point)
    top = max(2.0, *(value for point in points for value in (point.ours, point.plain)))
    charts = [
        _chart(name, series, top, x=index % COLUMNS * WIDTH, y=40 + index // COLUMNS * HEIGHT)
        for index, (name, series) in enumerate(by_workload.items())
    ]
    width, height = COLUMNS * WIDTH, 40 + math.ceil(len(charts) / COLUMNS) * HEIGHT
    legend = "".join(
        f'<text x="{12 + 110 * number}" y="34" fill="{color}">■ {name}</text>'
        for number, (name, color) in enumerate((("mesh_storage", _LIBRARY), ("plain psycopg", _PLAIN)))
    )
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}" height="{height}"'
        ' font-family="sans-serif" font-size="11"><rect width="100%" height="100%" fill="white"/>'
        '<text x="12" y="18" font-size="14">Time per call by table size, relative to the smallest size</text>'
        f"{legend}{''.join(charts)}</svg>\n"
    )


def _chart(name: str, series: list[Point], top: float, *, x: int, y: int) -> str:
    right = WIDTH - MARGIN / 2
    bottom = HEIGHT - MARGIN
    decades = math.log10(series[-1].rows / series[0].rows) or 1

    def across(rows: int) -> float:
        return round(MARGIN + math.log10(rows / series[0].rows) / decades * (right - MARGIN), 1)

    def up(value: float) -> float:
        return round(bottom - value / top * (bottom - MARGIN), 1)

    def line(colour: str, values: Sequence[float]) -> str:
        coordinates = " ".join(f"{across(point.rows)},{up(value)}" for point, value in zip(series, values, strict=True))
        return f'<polyline fill="none" stroke="{colour}" stroke-width="2" points="{coordinates}"/>'

    lines = line(_LIBRARY, [point.ours for point in series]) + line(_PLAIN, [point.plain for point in series])
    labels = "".join(
        f'<text x="{across(point.rows)}" y="{bottom + 14}" text-anchor="middle">{_short(point.rows)}</text>'
        for point in series
    )
    ticks = "".join(
        f'<text x="{MARGIN - 6}" y="{up(tick) + 4}" text-anchor="end">{tick}</text>'
        for tick in range(0, math.floor(top) + 1, max(1, math.floor(top / 4)))
    )
    axes = f'<path d="M{MARGIN} {MARGIN} V{bottom} H{right}" fill="none" stroke="#ccc"/>'
    return (
        f'<g transform="translate({x} {y})"><text x="{MARGIN}" y="{MARGIN - 12}">{escape(name)}</text>'
        f"{axes}{ticks}{labels}{lines}</g>"
    )


def _short(rows: int) -> str:
    if rows >= 1_000_000:
        return f"{rows / 1_000_000:g}M"
    return f"{rows / 1000:g}k" if rows >= 1000 else str(rows)


def draw_callers(report: Report) -> str:
    """Return the SVG that plots heartbeats per second by number of tasks, for the library and each baseline."""
    workloads = [workload_name(HEARTBEAT, tasks, "task") for tasks in CHART_TASKS]
    lines = {("mesh_storage", _LIBRARY, "none"): [1e6 / report.comparison(name).wall_ours for name in workloads]}
    for baseline in (one.baseline for one in report.comparisons if one.workload == workloads[0]):
        lines[_BASELINE_STYLES[baseline]] = [
            1e6 / report.comparison(name, baseline).wall_baseline for name in workloads
        ]
    highest = max(map(max, lines.values()))
    steps: list[int] = [digit * 10**power for power in range(9) for digit in (1, 2, 5)]
    step = next(each for each in steps if highest / each <= _MAX_GRID_STEPS)
    top = math.ceil(highest / step) * step
    columns = [
        round(_PLOT_LEFT + math.log(tasks, CHART_TASKS[-1]) * (_PLOT_RIGHT - _PLOT_LEFT)) for tasks in CHART_TASKS
    ]

    def up(value: float) -> int:
        return round(_PLOT_BOTTOM - value / top * (_PLOT_BOTTOM - _PLOT_TOP))

    parts = [
        f'<path d="M{_PLOT_LEFT} {up(tick)} H{_PLOT_RIGHT}" stroke="#e2e2e2"/>'
        f'<text x="{_PLOT_LEFT - 8}" y="{up(tick) + 4}" text-anchor="end">{tick:,}</text>'
        for tick in range(0, top + 1, step)
    ]
    parts += [
        f'<text x="{x}" y="{_PLOT_BOTTOM + 18}" text-anchor="middle">{tasks}</text>'
        for x, tasks in zip(columns, CHART_TASKS, strict=True)
    ]
    label_y = _PLOT_BOTTOM + _LABEL_HEIGHT
    for (label, color, dashes), values in sorted(lines.items(), key=lambda line: line[1][-1]):
        points = [(x, up(value)) for x, value in zip(columns, values, strict=True)]
        label_y = min(points[-1][1] + 4, label_y - _LABEL_HEIGHT)  # Move a label up if it would overlap the one below.
        parts += [
            _polyline(points, color, dashes),
            *(f'<circle cx="{x}" cy="{y}" r="3" fill="{color}"/>' for x, y in points),
            f'<text x="{_PLOT_RIGHT + 10}" y="{label_y}" fill="{color}">{escape(label)}: {values[-1]:,.0f}</text>',
        ]
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {_CALLERS_WIDTH} {_CALLERS_HEIGHT}"'
        f' width="{_CALLERS_WIDTH}" height="{_CALLERS_HEIGHT}" font-family="sans-serif" font-size="12">'
        '<rect width="100%" height="100%" fill="white"/>'
        '<text x="12" y="22" font-size="14">Committed heartbeats per second, with one call per heartbeat</text>'
        f'<text x="{(_PLOT_LEFT + _PLOT_RIGHT) // 2}" y="{_PLOT_BOTTOM + 38}" text-anchor="middle">'
        f"concurrent callers (asyncio tasks)</text>{''.join(parts)}</svg>\n"
    )


def _polyline(points: Sequence[tuple[int, int]], color: str, dashes: str) -> str:
    coordinates = " ".join(f"{x},{y}" for x, y in points)
    stroke = f'stroke="{color}" stroke-width="2" stroke-dasharray="{dashes}"'
    return f'<polyline fill="none" {stroke} points="{coordinates}"/>'
