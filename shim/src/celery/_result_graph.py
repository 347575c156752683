"""The class of ``result.graph``."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from celeriac.result.graph import ResultGraph
from celery.utils.graph import DependencyGraph


class ResultDependencies(ResultGraph, DependencyGraph):
    """A graph of results with the methods of a `DependencyGraph`, in which a result depends on its children."""

    def __init__(self, steps: Iterable[Any], formatter: Callable[[Any], str] | None = None) -> None:
        super().__init__(steps, formatter)
        self.formatter = formatter or str
