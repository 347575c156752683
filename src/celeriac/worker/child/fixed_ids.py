"""Making room for the outcome of a periodic run whose entry gives all its runs one `task_id`.

No store replaces a success, so the first one would stay until it expires. It is therefore deleted just before the next
outcome is written. An earlier moment, such as the start of the run, would hide the last value for the whole run. An app
of the compatibility package keeps the first success, as Celery does.
"""

from __future__ import annotations

from contextlib import suppress

from celeriac._core.model import states
from celeriac._core.model.errors import BackendError, ImproperlyConfigured
from celeriac._core.model.marks.ticks import TickMark
from celeriac._core.model.runs.run import Runnable

OUTCOME_STATES = (states.SUCCESS, states.FAILURE)
"""The states that replace an earlier success. A run that is skipped, revoked or waits for a retry has no outcome."""


def forget_earlier_success(task: Runnable, mark: TickMark | None) -> None:
    """Delete the success that is stored under the fixed id of a run, if `mark` is that of such a run."""
    if mark is None or not mark.task_id or task._celeriac.follows_celery:
        return

    with suppress(BackendError, ImproperlyConfigured):  # results are disabled, or the next run tries again
        backend = task._celeriac.result_backend()
        if backend.facts.addressed:  # it only sends results
            return
        # Only the record is deleted. `AsyncResult.forget` would also delete what this run has emitted.
        (stored,) = backend.read([mark.task_id])
        if stored is not None and stored.state == states.SUCCESS:
            backend.forget([mark.task_id])
