"""Rendering of workflow and result graphs as Graphviz or Mermaid text."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple


class Arrow(NamedTuple):
    """An edge of a drawing, from the box with index `start` to the box with index `end`."""

    start: int
    end: int
    label: str = ""


class Drawing:
    """A directed graph of labelled boxes and the arrows between them.

    Args:
        boxes: The labels of the boxes.
        arrows: The edges, which refer to boxes by index.
    """

    def __init__(self, boxes: Sequence[str], arrows: Sequence[Arrow]) -> None:
        self.boxes = tuple(boxes)
        self.arrows = tuple(arrows)

    def dot(self, name: str = "workflow") -> str:
        """Return the graph in the Graphviz DOT language, under a name that is a plain identifier."""
        lines = [f"    {number} [label={_quoted(box)}];" for number, box in enumerate(self.boxes)]
        for start, end, label in self.arrows:
            lines.append(f"    {start} -> {end}{f' [label={_quoted(label)}]' if label else ''};")
        return "\n".join([f"digraph {name} {{", *lines, "}"])

    def mermaid(self) -> str:
        """Return the graph as a Mermaid flowchart, which GitHub and other sites render in Markdown."""
        lines = [f'    n{number}["{_entities(name)}"]' for number, name in enumerate(self.boxes)]
        for start, end, label in self.arrows:
            lines.append(f"    n{start} -->{f'|{_entities(label)}|' if label else ''} n{end}")
        return "\n".join(["flowchart TD", *lines])

    def __str__(self) -> str:
        return self.dot()


def _quoted(text: str) -> str:
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n") + '"'


def _entities(text: str) -> str:
    """Escape text for use inside a quoted Mermaid label."""
    for character in '#&"<>|`':
        text = text.replace(character, f"#{ord(character)};" if character != "#" else "#35;")
    return text.replace("\n", " ")
