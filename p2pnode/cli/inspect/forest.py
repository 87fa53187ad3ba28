"""Draws a forest plot as one small picture for each row of a table, in SVG that needs no script."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal, Self

from p2pnode.cli.inspect.markup import Html, joined, tag

_WIDTH, _MARGIN, _HEIGHT = 320, 22, 28
"""The size of one row, in pixels."""


@dataclass(frozen=True)
class Axis:
    """Draws rows that share the range from `low` to `high`, with labelled `ticks` and a dashed `line`."""

    low: float
    high: float
    ticks: dict[float, str]
    line: float | None

    @classmethod
    def linear(cls, ends: Sequence[float], line: float | None) -> Self:
        """Returns an axis that holds these finite numbers, and ends at round ones."""
        step = _round_step(max(max(ends) - min(ends), max(map(abs, ends)) / 100, 1e-200))
        first = math.floor(min(ends) / step)
        last = max(math.ceil(max(ends) / step), first + 1)
        return cls(first * step, last * step, {i * step: f"{i * step:.4g}" for i in range(first, last + 1)}, line)

    @classmethod
    def of_ratios(cls, logarithms: Sequence[float]) -> Self:
        """Returns an axis for the logarithms of ratios. Its ticks are ratios, and its line is at the ratio 1."""
        low, high = min(*logarithms, -0.01), max(*logarithms, 0.01)
        least, most = math.exp(low), math.exp(high)
        if most / least < 5:
            step = _round_step(most - least)
            ratios = [i * step for i in range(math.ceil(least / step), math.floor(most / step) + 1)]
        else:
            powers = range(math.floor(math.log10(least)), math.ceil(math.log10(most)) + 1)
            factors = (1, 2, 5) if most / least < 500 else (1,)
            ratios = [ratio for power in powers for one in factors if least <= (ratio := one * 10.0**power) <= most]
        return cls(low, high, {math.log(ratio): f"{ratio:.4g}" for ratio in ratios}, 0)

    def head(self) -> Html:
        parts = (
            joined(
                tag("text", label, x=f"{self._x(tick):.1f}", y="16"),
                tag("path", d=f"M{self._x(tick):.1f} 21V{_HEIGHT}", class_="tick"),
            )
            for tick, label in self.ticks.items()
        )
        return _svg(*parts)

    def row(
        self,
        value: float | None = None,
        interval: Sequence[float] | None = None,
        shape: Literal["mark", "open mark", "diamond"] = "mark",
        band: Sequence[float] = (),
    ) -> Html:
        """Returns a square with whiskers, or a diamond, on any `band`. An arrow stands for what is beyond the axis."""
        parts = [self._band(*band)] if band else []
        if self.line is not None:
            parts.append(tag("path", d=f"M{self._x(self.line):.1f} -30v90", class_="mean"))
        if value is None:
            return _svg(*parts)
        (low, high), y = interval or (value, value), _HEIGHT // 2
        left, x, right = self._x(low), self._x(value), self._x(high)
        if shape == "diamond":
            outline = f"M{min(left, x - 6):.1f} {y}L{x:.1f} {y - 8}L{max(right, x + 6):.1f} {y}L{x:.1f} {y + 8}Z"
            return _svg(*parts, tag("path", d=outline, class_=shape))
        parts.append(tag("path", d=f"M{left:.1f} {y}H{right:.1f}", class_="whisker"))
        if self.low <= value <= self.high:
            parts.append(tag("path", d=f"M{x - 4:.1f} {y - 4}h8v8h-8Z", class_=shape))
        for is_beyond, end, tip in ((low < self.low, left, -9), (high > self.high, right, 9)):
            if is_beyond:
                parts.append(tag("path", d=f"M{end:.1f} {y - 5}v10l{tip} -5Z", class_="arrow"))
        return _svg(*parts)

    def _band(self, low: float, high: float) -> Html:
        """Returns a broad bar. An end that is beyond the axis is pointed."""
        left, right, y = self._x(low), self._x(high), _HEIGHT // 2
        left_tip, right_tip = left - 14 * (low < self.low), right + 14 * (high > self.high)
        corners = (left, y - 8), (right, y - 8), (right_tip, y), (right, y + 8), (left, y + 8), (left_tip, y)
        return tag("polygon", points=" ".join(f"{x:.1f},{height}" for x, height in corners), class_="band")

    def _x(self, value: float) -> float:
        share = (min(max(value, self.low), self.high) - self.low) / (self.high - self.low)
        return _MARGIN + share * (_WIDTH - 2 * _MARGIN)


def _round_step(width: float) -> float:
    """Returns the least round number of which five cover this width."""
    unit = 10.0 ** math.floor(math.log10(width / 5))
    return next(unit * factor for factor in (1, 2, 5, 10, 20) if width <= 5 * unit * factor)


def _svg(*parts: Html) -> Html:
    """The next column has the same figures as text, so a screen reader skips the picture."""
    return tag("svg", *parts, width=str(_WIDTH), height=str(_HEIGHT), aria_hidden="true")
