"""Traversal of a result and its descendants."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any, TextIO

from celeriac.drawing import Arrow, Drawing
from celeriac.model.errors import IncompleteStream
from celeriac.results.base import ResultBase


class ResultTree(ResultBase):
    """The methods of a result that traverse its descendants: the tasks it sent and the later steps of its chain."""

    __slots__ = ()

    def iterdeps(self, intermediate: bool = False) -> Iterator[tuple[ResultBase | None, ResultBase]]:
        """Iterate over this result and its descendants, breadth first. Each result is expanded once, even in a cycle.

        Args:
            intermediate: Skip the descendants of an unfinished result instead of raising.

        Yields:
            ``(parent, result)`` pairs. The parent of this result is None.

        Raises:
            IncompleteStream: A result has not finished and `intermediate` is false.
        """
        queue: deque[tuple[ResultBase | None, ResultBase]] = deque([(None, self)])
        known: set[ResultBase] = set()
        while queue:
            parent, result = queue.popleft()
            yield parent, result
            if result in known:
                continue
            known.add(result)
            if result.ready():
                queue.extend((result, child) for child in result.children or ())
            elif not intermediate:
                raise IncompleteStream(
                    f"{result} has not finished, so its children are not known yet; wait for it first"
                )

    def collect(self, intermediate: bool = False, **kwargs: Any) -> Iterator[tuple[ResultBase, Any]]:
        """Wait for this result and each of its descendants in turn.

        Args:
            intermediate: Skip the descendants of an unfinished result instead of raising.
            **kwargs: Passed to `get`.

        Yields:
            ``(result, value)`` pairs, breadth first.

        Raises:
            IncompleteStream: A result has not finished and `intermediate` is false.
        """
        for _, result in self.iterdeps(intermediate=intermediate):
            yield result, result.get(**kwargs)

    def get_leaf(self) -> Any:
        """Wait for this result and all its descendants, and return the value of the last one."""
        value: Any = None
        for _, result in self.iterdeps():
            value = result.get()
        return value

    def build_graph(self, intermediate: bool = False, formatter: Callable[[Any], str] | None = None) -> ResultGraph:
        """Return the graph of this result and its descendants.

        Args:
            intermediate: Skip the descendants of an unfinished result instead of raising.
            formatter: Returns the label of a result. Defaults to its id.

        Raises:
            IncompleteStream: A result has not finished and `intermediate` is false.
        """
        return ResultGraph(self.iterdeps(intermediate=intermediate), formatter)

    @property
    def graph(self) -> ResultGraph:
        """The graph of this result and its descendants. Raises IncompleteStream if one of them has not finished."""
        return self.build_graph()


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
