"""Conversion of a workflow to a graph drawing."""

from __future__ import annotations

from collections.abc import Sequence

from celeriac._core.model.workflows.canvas import Chain, Chord, Expression, Leaf, parts_of
from celeriac._core.wire.saferepr import saferepr
from celeriac.utils.graph import Arrow, Drawing


def draw_workflow(expression: Expression) -> Drawing:
    """Return a drawing with a box for each task and an arrow from each task that it waits for."""
    builder = _GraphBuilder()
    builder.draw(expression, [])
    return Drawing(builder.boxes, builder.arrows)


class _GraphBuilder:
    def __init__(self) -> None:
        self.boxes: list[str] = []
        self.arrows: list[Arrow] = []

    def draw(self, expression: Expression, before: Sequence[int], label: str = "") -> list[int]:
        """Add the expression after the boxes in `before`, and return the numbers of its last boxes."""
        if isinstance(expression, Leaf):
            number = len(self.boxes)
            self.boxes.append(f"{expression.task}{saferepr(expression.args) if expression.args else '()'}")
            self.arrows += [Arrow(start, number, label) for start in before]
            for links, name in ((expression.links, "success"), (expression.errlinks, "failure")):
                for link in links:
                    self.draw(link, [number], name)
            return [number]

        ends = list(before)
        if isinstance(expression, (Chain, Chord)):
            for part in parts_of(expression):
                ends = self.draw(part, ends, label)
                label = ""
            return ends
        return [end for member in expression.members for end in self.draw(member, before, label)] or ends
