"""The graph of a result and its descendants, as returned by `AsyncResult.graph`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any, TextIO

from celeriac.result.base import ResultBase
from celeriac.utils.graph import Arrow, Drawing


class ResultGraph:
    """A graph of results, with an edge from each result to its children.

    Args:
        steps: ``(parent, result)`` pairs.
        formatter: Returns the label of a result. Defaults to its id.
    """

    def __init__(
        self, steps: Iterable[tuple[ResultBase | None, ResultBase]], formatter: Callable[[Any], str] | None = None
    ) -> None:
        self._name = formatter or str
        self.adjacent: dict[ResultBase, list[ResultBase]] = {}
        """The children of each result."""
        for parent, result in steps:
            self.adjacent.setdefault(result, [])
            if parent is not None:
                self.adjacent.setdefault(parent, []).append(result)

    def edges(self) -> Iterator[tuple[ResultBase, ResultBase]]:
        """Return an iterator over the ``(parent, result)`` edges."""
        return ((parent, result) for parent, followers in self.adjacent.items() for result in followers)

    def drawing(self, formatter: Callable[[Any], str] | None = None) -> Drawing:
        """Return a drawing of the graph: ``print(result.graph.drawing().mermaid())``."""
        name = formatter or self._name
        numbers = {result: number for number, result in enumerate(self.adjacent)}
        arrows = [Arrow(numbers[parent], numbers[result]) for parent, result in self.edges()]
        return Drawing([name(result) for result in self.adjacent], arrows)

    def to_dot(self, fh: TextIO, formatter: Callable[[Any], str] | None = None) -> None:
        """Write the graph to the file `fh` in the Graphviz DOT language."""
        fh.write(self.drawing(formatter).dot() + "\n")

    def __iter__(self) -> Iterator[ResultBase]:
        return iter(self.adjacent)

    def __contains__(self, result: object) -> bool:
        return result in self.adjacent

    def __len__(self) -> int:
        return len(self.adjacent)

    def __str__(self) -> str:
        return self.drawing().dot()
