"""Charts as plain SVG: sharp on paper, legible where scripts are blocked, in the colours of their page."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from html import escape

import attrs

WIDTH, HEIGHT = 640, 250
LEFT, RIGHT, TOP, BOTTOM = 58, 14, 22, 38
TICKS = 5
"""Of an axis, about."""

Point = tuple[float, float | None]


@attrs.frozen
class Line:
    """One curve. Where a value is None, it is interrupted."""

    name: str
    points: Sequence[Point]
    color: int = 0
    """One of the page's colours, from 0."""
    style: str = ""
    """`faint`: one of several runs; `dashed`: from another report; `dots`: points measured one by one."""


@attrs.frozen
class Band:
    """A stretch of the x axis in which something was different."""

    start: float
    end: float
    text: str


@attrs.frozen
class Scale:
    """Values to places, on a linear or logarithmic axis."""

    low: float
    high: float
    start: float
    end: float
    log: bool = False

    def place(self, value: float) -> float:
        if self.log:
            part = math.log(max(value, self.low) / self.low) / math.log(self.high / self.low)
        else:
            part = (value - self.low) / (self.high - self.low)
        return round(self.start + part * (self.end - self.start), 1)

    def ticks(self) -> list[float]:
        if not self.log:
            step = nice_step((self.high - self.low) / TICKS)
            first = math.ceil(self.low / step - 1e-9)
            return [round(n * step, 10) for n in range(first, math.floor(self.high / step + 1e-9) + 1)]
        decades = range(math.floor(math.log10(self.low)), math.ceil(math.log10(self.high)) + 1)
        factors = (1, 2, 5) if math.log10(self.high / self.low) < 2.5 else (1,)
        found = [factor * 10.0**decade for decade in decades for factor in factors]
        return [each for each in found if self.low * 0.999 <= each <= self.high * 1.001]


def nice_step(least: float) -> float:
    """The smallest of 1, 2, 5, 10, 20 ... (or 0.1, 0.2 ...) that is not below `least`."""
    power = 10.0 ** math.floor(math.log10(least))
    return next(factor * power for factor in (1, 2, 5, 10) if factor * power >= least * 0.999999)


def scale_of(values: Sequence[float], start: float, end: float, *, log: bool, zero: bool = True) -> Scale:
    """An axis that holds all values, and ends on round ones."""
    low, high = min(values, default=0.0), max(values, default=1.0)
    if log:
        low = max(min((each for each in values if each > 0), default=1.0), 1e-3)
        high = max(high, low * 1.01)
        if high / low < 10:  # less than a decade has few ticks to hold on to
            middle = math.sqrt(low * high)
            low, high = middle / 3.3, middle * 3.3
        return Scale(low * 0.93, high * 1.07, start, end, log=True)
    if zero:
        step = nice_step(high / TICKS) if high > 0 else 1.0
        return Scale(0.0, max(step, math.ceil(high / step - 1e-9) * step), start, end)
    return Scale(low, high if high > low else low + 1, start, end)


def short(value: float) -> str:
    """125,000 as 125 k, 0.25 as it is: what has room on an axis."""
    for size, unit in ((1e6, " M"), (1e5, " k")):
        if value >= size:
            return f"{value / (1e3 if unit == ' k' else size):.4g}{unit}"
    return f"{value:,.0f}" if value >= 1000 else f"{value:.4g}"


def line_chart(  # what a chart can show, each named by whoever wants it
    title: str,
    lines: Sequence[Line],
    *,
    x_name: str,
    log_x: bool = False,
    log_y: bool = False,
    bands: Sequence[Band] = (),
    limit: tuple[float, str] | None = None,
    mark: tuple[float, str] | None = None,
) -> str:
    """Curves over a common x axis.

    Args:
        title: What they show, with the unit.
        lines: The curves; named ones are in the legend.
        x_name: What the x axis is.
        log_x: Equal factors, and not equal distances, are equally far apart.
        log_y: The same upwards.
        bands: Stretches to shade.
        limit: A value that is not to be passed, drawn across, and its name.
        mark: A place on the x axis, drawn from top to bottom, and its name.
    """
    measured = sorted({x for line in lines for x, _ in line.points})
    across = [*measured, *([mark[0]] if mark else [])]
    up = [y for line in lines for _, y in line.points if y is not None] + ([limit[0]] if limit else [])
    x = scale_of(across, LEFT, WIDTH - RIGHT, log=log_x, zero=False)
    y = scale_of(up, HEIGHT - BOTTOM, TOP, log=log_y)
    parts = [_band(x, band) for band in bands]
    parts += _axes(x, y, x.ticks() if not log_x else measured, x_name)
    if limit:
        at = y.place(limit[0])
        parts.append(f'<path class="limit" d="M{LEFT} {at}H{WIDTH - RIGHT}"/>')
        parts.append(f'<text class="note" x="{LEFT + 6}" y="{at - 5}">{escape(limit[1])}</text>')
    if mark:
        at = x.place(mark[0])
        anchor = "end" if at > WIDTH / 2 else "start"
        parts.append(f'<path class="mark" d="M{at} {TOP}V{HEIGHT - BOTTOM}"/>')
        parts.append(
            f'<text class="note" x="{at + (-5 if anchor == "end" else 5)}" y="{TOP - 6}"'
            f' text-anchor="{anchor}">{escape(mark[1])}</text>'
        )
    parts += [_curve(x, y, line) for line in lines]
    parts += _tips(x, lines, x_name)
    return _figure(title, [line for line in lines if line.name], parts)


def bar_chart(
    title: str,
    edges: Sequence[float],
    heights: Sequence[float],
    marks: Sequence[tuple[float, str]],
    x_name: str,
    tip: Callable[[int], str],
) -> str:
    """A histogram over a logarithmic axis: bar n stands between edges n and n + 1; `tip` says what it is."""
    x = Scale(edges[0], edges[-1], LEFT, WIDTH - RIGHT, log=True)
    y = scale_of(heights, HEIGHT - BOTTOM, TOP, log=False)
    parts = _axes(x, y, x.ticks(), x_name)
    for number, height in enumerate(heights):
        left, right, top = x.place(edges[number]), x.place(edges[number + 1]), y.place(height)
        size = f'width="{max(0.5, right - left - 1):.1f}" height="{max(0.0, HEIGHT - BOTTOM - top):.1f}"'
        parts.append(
            f'<rect class="bar" x="{left}" y="{top}" {size}><title>{escape(tip(number))}</title></rect>'
        )
    for row, (value, text) in enumerate(marks):
        at, height = x.place(value), TOP + 4 + 13 * row
        anchor, gap = ("end", -5) if at > 0.8 * WIDTH else ("start", 5)
        parts.append(f'<path class="mark" d="M{at} {TOP - 4}V{HEIGHT - BOTTOM}"/>')
        parts.append(
            f'<text class="note" x="{at + gap}" y="{height}" text-anchor="{anchor}">{escape(text)}</text>'
        )
    return _figure(title, [], parts)


def _axes(x: Scale, y: Scale, x_ticks: Sequence[float], x_name: str) -> list[str]:
    parts = []
    for value in y.ticks():
        at = y.place(value)
        parts.append(f'<path class="grid" d="M{LEFT} {at}H{WIDTH - RIGHT}"/>')
        parts.append(f'<text x="{LEFT - 7}" y="{at + 4}" text-anchor="end">{short(value)}</text>')
    last = -math.inf
    for value in x_ticks:
        at = x.place(value)
        if at - last < 34:
            continue  # two names would touch
        last = at
        parts.append(f'<path class="tick" d="M{at} {HEIGHT - BOTTOM}v4"/>')
        name = short(value)
        middle = min(at, WIDTH - 3.5 * len(name))  # a long last one would be cut at the edge
        parts.append(f'<text x="{middle}" y="{HEIGHT - BOTTOM + 16}" text-anchor="middle">{name}</text>')
    parts.append(f'<path class="axis" d="M{LEFT} {HEIGHT - BOTTOM}H{WIDTH - RIGHT}"/>')
    parts.append(f'<text x="{WIDTH - RIGHT}" y="{HEIGHT - 5}" text-anchor="end">{escape(x_name)}</text>')
    return parts


def _band(x: Scale, band: Band) -> str:
    start, end = x.place(max(band.start, x.low)), x.place(min(band.end, x.high))
    size = f'width="{max(1.0, end - start):.1f}" height="{HEIGHT - BOTTOM - TOP}"'
    return (
        f'<rect class="band" x="{start}" y="{TOP}" {size}/>'
        f'<text class="note" x="{start + 3}" y="{TOP - 6}">{escape(band.text)}</text>'
    )


def _curve(x: Scale, y: Scale, line: Line) -> str:
    steps, down = [], False
    for across, up in line.points:
        if up is not None:
            steps.append(f"{'L' if down else 'M'}{x.place(across)} {y.place(up)}")
        down = up is not None
    dots = [
        f'<circle cx="{x.place(across)}" cy="{y.place(up)}" r="3.5"/>'
        for across, up in line.points
        if up is not None and line.style == "dots"
    ]
    return f'<g class="line c{line.color} {line.style}"><path d="{"".join(steps)}"/>{"".join(dots)}</g>'


def _tips(x: Scale, lines: Sequence[Line], x_name: str) -> list[str]:
    """A strip for each point of the x axis, that says on hovering what all named curves have there."""
    named = [line for line in lines if line.name]
    found: dict[float, list[str]] = {}
    for line in named:
        for across, up in line.points:
            if up is not None:
                found.setdefault(across, []).append(f"{line.name}: {short(up)}")
    places = sorted(found)
    parts = []
    for number, value in enumerate(places):
        left = x.place((places[number - 1] + value) / 2) if number else LEFT
        right = x.place((value + places[number + 1]) / 2) if number + 1 < len(places) else WIDTH - RIGHT
        text = escape("\n".join([f"{short(value)} {x_name}", *found[value]]))
        parts.append(
            f'<rect class="tip" x="{left}" y="{TOP}" width="{max(0.0, right - left):.1f}"'
            f' height="{HEIGHT - BOTTOM - TOP}"><title>{text}</title></rect>'
        )
    return parts


def _figure(title: str, named: Sequence[Line], parts: Sequence[str]) -> str:
    names = [f'<span class="c{line.color} {line.style}">{escape(line.name)}</span>' for line in named]
    legend = f'<span class="legend">{"".join(names)}</span>' if len(named) > 1 else ""
    head = f'<svg viewBox="0 0 {WIDTH} {HEIGHT}" role="img" aria-label="{escape(title)}">'
    return f"<figure><figcaption>{escape(title)}{legend}</figcaption>{head}{''.join(parts)}</svg></figure>"
