"""Remedies for the errors that Python itself raises when a task misuses `emit`, `progress` or `update_state`.

After ``await emit(...)``, Python says only that None cannot be awaited. The function cannot see that mistake, and to
return an object that does would break a task or a step that returns what `emit` has returned. So the remedy is added to
the error after the task has failed, which also costs a correct task nothing.
"""

from __future__ import annotations

import re
import traceback

from celeriac._core.model.advice.tolerance import follows_celery

_AWAITED_NONE = ("object NoneType can't be used in 'await' expression", "'NoneType' object can't be awaited")
"""Python's message before and from version 3.14."""
_AWAITED_CALL = r"\bawait\s+(?:\w+\.)*(emit|progress|update_state)\("
_PROGRESS_OF_OTHER_TASK = "TaskBase.progress() got an unexpected keyword argument 'task_id'"


def add_remedy(error: BaseException) -> None:
    """Extend the message of a task's error if it is one of these mistakes. A program for Celery keeps its errors."""
    if type(error) is not TypeError or len(error.args) != 1 or follows_celery():
        return
    message = error.args[0]
    if not isinstance(message, str):
        return
    if message == _PROGRESS_OF_OTHER_TASK:
        error.args = (f"{message}; for another task, call update_state(task_id, meta={{'done': ..., 'total': ...}})",)
    elif message in _AWAITED_NONE and (call := re.search(_AWAITED_CALL, _failed_line(error))):
        error.args = (f"{message}; {call[1]}() is not a coroutine, so call it without await",)


def _failed_line(error: BaseException) -> str:
    """Return the source line that has raised, or an empty string if it is not available."""
    frames = traceback.extract_tb(error.__traceback__, limit=-1)
    return "".join(frame.line or "" for frame in frames)
