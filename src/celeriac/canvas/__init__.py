"""Workflow primitives, which combine tasks before they are sent.

``add.s(2, 3)`` creates a signature: a task call that has not been sent yet. `chain` (or ``a | b``) runs tasks in
sequence, `group` runs them in parallel, and `chord` runs them in parallel and passes all their results to one more
task. `Signature.link` and `Signature.link_error` add callbacks for success and failure.

Read `signature.py` first. `sending.py` sends a workflow, and `eager.py` runs tasks in the caller's process instead. The
rules of workflows are in `_core/rules/workflow/`.

Terms
-----

- The *sources* of a signature are the signatures that it was built from, or was given as callbacks, and whose later
  changes still apply to it.
- A *linked part* is a signature that was obtained from a workflow, as in ``workflow.tasks[0]``.

Late changes of a signature
---------------------------

A program may change a signature after it has built a workflow from it. The workflow holds an immutable copy, so
`sources.py` repeats the change there when the workflow is next read.
"""

from __future__ import annotations

from celeriac.canvas.chord_signature import chord
from celeriac.canvas.factories import maybe_signature, signature, subtask
from celeriac.canvas.maps import chunks, xmap, xstarmap
from celeriac.canvas.primitives import chain, group
from celeriac.canvas.signature import Signature
from celeriac.canvas.stamping import StampingVisitor

__all__ = [
    "Signature",
    "StampingVisitor",
    "chain",
    "chord",
    "chunks",
    "group",
    "maybe_signature",
    "signature",
    "subtask",
    "xmap",
    "xstarmap",
]
