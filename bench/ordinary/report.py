"""The medians of a run as Markdown tables and an SVG chart, and their place in the documentation."""

from __future__ import annotations

import re
from collections.abc import Mapping

from bench import ROOT
from bench.ordinary.measure import Cost
from bench.redis_server import BenchError

PAGE = ROOT / "docs/guides/performance.md"
CHART = ROOT / "docs/images/performance.svg"
OURS = "Celeriac"
ROWS = {
    "order send": "Send an order",
    "order run": "Run an order",
    "chain send": "Send a chain of three",
    "chain run": "Run a chain of three",
    "large send": "Send 256 KB",
    "large run": "Run 256 KB",
    "blob send": "Send 256 KB with a blob store",
    "blob run": "Run 256 KB with a blob store",
    "nested send": "Send 256 KB of nested text",
    "nested run": "Run 256 KB of nested text",
    "rows send": "Send 256 KB of rows",
    "rows run": "Run 256 KB of rows",
    "chord": "Chord, per part",
    "trip": "Idle round trip",
    "empty send": "Send an empty task",
    "empty run": "Run an empty task",
}
Medians = Mapping[str, Mapping[str, Cost]]
"""Costs by system and row."""
_COLOURS = ("#2e7d32", "#c62828", "#1565c0", "#ef8f00", "#7b5aa6", "#a5c8a7")
_BAR_PX, _LEFT_PX, _WIDTH_PX = 13, 170, 470


def table(medians: Medians, baseline: str) -> str:
    """Return a table of wall-clock and CPU microseconds, with the gain over the baseline's default settings."""
    has_baseline = baseline in medians
    lines = [["Wall-clock µs (CPU µs)", *medians, *[f"Gain over {baseline}"] * has_baseline]]
    lines.append(["---", *["---:"] * (len(lines[0]) - 1)])
    for row, title in ROWS.items():
        if row in medians[OURS]:
            costs = [system.get(row) for system in medians.values()]
            cells = [title, *("-" if cost is None else f"{cost.wall:,.0f} ({cost.cpu:,.0f})" for cost in costs)]
            if has_baseline:
                old, new = medians[baseline].get(row.replace("blob", "large")), medians[OURS][row]
                cells.append("-" if old is None else f"{old.wall / new.wall:.2f} ({old.cpu / new.cpu:.2f})")
            lines.append(cells)
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


def chart(medians: Medians) -> str:
    """Return a bar chart of CPU time. Each row has its own linear scale."""
    parts, y = [], 34
    for row, title in ROWS.items():
        costs = {name: system[row].cpu for name, system in medians.items() if row in system}
        parts.append(f'<text x="10" y="{y + 10}" font-weight="bold">{title}</text>')
        for name, colour in zip(medians, _COLOURS, strict=False):
            if name in costs:
                width = max(1, round(_WIDTH_PX * costs[name] / max(costs.values())))
                parts.append(f'<rect x="{_LEFT_PX}" y="{y}" width="{width}" height="{_BAR_PX - 2}" fill="{colour}"/>')
                parts.append(f'<text x="{_LEFT_PX + width + 5}" y="{y + 10}">{costs[name]:,.0f} {name}</text>')
                y += _BAR_PX
        y += _BAR_PX
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 800 {y}" font-family="sans-serif" font-size="11">',
        '<rect width="100%" height="100%" fill="white"/>',
        '<text x="10" y="20" font-size="14">CPU microseconds on Redis. Shorter is better; each row has its own scale.</text>',
    )
    return "\n".join((*head, *parts, "</svg>\n"))


def publish(section: str, text: str) -> None:
    """Replace the text between the page's markers for `section`."""
    marked = re.compile(f"(?<=<!-- {section} -->\n).*?(?=<!-- end -->)", re.DOTALL)
    page, found = marked.subn(lambda _: f"\n{text}\n\n", PAGE.read_text(), count=1)
    if not found:
        raise BenchError(f"{PAGE.name} needs the lines <!-- {section} --> and <!-- end -->")
    PAGE.write_text(page)
