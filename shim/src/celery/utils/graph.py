"""Graphs of dependencies."""

from __future__ import annotations

import graphlib
from collections.abc import Callable, ItemsView, Iterable, Iterator
from graphlib import CycleError
from typing import Any, TextIO

from celeriac.utils.graph import Arrow, Drawing


class DependencyGraph:
    """A directed graph without cycles.

    Args:
        it: Pairs of an object and the objects that it depends on.
        formatter: Returns the label of an object.
    """

    def __init__(self, it: Iterable[Any] | None = None, formatter: Callable[[Any], str] | None = None) -> None:
        self.formatter = formatter or str
        self.adjacent: dict[Any, list[Any]] = {}
        self.update(it or ())

    def add_arc(self, obj: Any) -> None:
        """Add an object."""
        self.adjacent.setdefault(obj, [])

    def add_edge(self, A: Any, B: Any) -> None:  # noqa: N803 - Celery's names
        """Record that `A` depends on `B`."""
        self.adjacent[A].append(B)

    def update(self, it: Iterable[Any]) -> None:
        """Add pairs of an object and its dependencies."""
        for obj, dependencies in it:
            self.adjacent.setdefault(obj, []).extend(dependencies)

    def connect(self, graph: DependencyGraph) -> None:
        """Add the objects of another graph."""
        self.adjacent.update(graph.adjacent)

    def topsort(self) -> list[Any]:
        """Return the objects, each after its dependencies. Raises `CycleError` if that is impossible."""
        return list(graphlib.TopologicalSorter(self.adjacent).static_order())

    def valency_of(self, obj: Any) -> int:
        """Return the number of paths that start at an object."""
        return sum(1 + self.valency_of(dependency) for dependency in self.adjacent.get(obj, ()))

    def edges(self) -> Iterator[Any]:
        """Iterate over the objects that have dependencies."""
        return (obj for obj, dependencies in self.items() if dependencies)

    def items(self) -> ItemsView[Any, list[Any]]:
        """Return the pairs of an object and its dependencies."""
        return self.adjacent.items()

    def format(self, obj: Any) -> str:
        """Return the label of an object."""
        return self.formatter(obj)

    def to_dot(self, fh: TextIO, formatter: Callable[[Any], str] | None = None) -> None:
        """Write the graph to a file in the Graphviz DOT language."""
        edges = [(obj, dependency) for obj, dependencies in self.items() for dependency in dependencies]
        numbers = {obj: number for number, obj in enumerate(dict.fromkeys([*self, *(end for _, end in edges)]))}
        arrows = [Arrow(numbers[start], numbers[end]) for start, end in edges]
        fh.write(Drawing([*map(formatter or self.formatter, numbers)], arrows).dot() + "\n")

    def __getitem__(self, obj: Any) -> list[Any]:
        return self.adjacent[obj]

    def __iter__(self) -> Iterator[Any]:
        return iter(self.adjacent)

    def __len__(self) -> int:
        return len(self.adjacent)
