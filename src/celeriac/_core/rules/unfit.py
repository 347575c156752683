"""Telling a call that does not fit its task's signature from a TypeError of the task's own code.

The signature alone cannot decide that, because a decorator, `__call__`, a hook or a signal receiver may change the
arguments. So the call is made, and its error is examined.
"""

from __future__ import annotations

import inspect
import traceback
from collections.abc import Callable
from typing import Any

from celeriac._core.model.calls.introspection import signature_of
from celeriac._core.model.marks.unfit import UnfitCall
from celeriac._core.model.runs.context import Run, environment_of


def as_unfit(run: Run, error: BaseException | None) -> UnfitCall | None:
    """Return the exception that parks a run's message, if `error` shows that its function has refused the arguments."""
    if type(error) is not TypeError or not run.collects or run.retry_calls or run.context.is_eager:
        return None
    if not environment_of(run.context).parks_unfit_calls or not _is_refusal(run.task.run, error):
        return None
    return UnfitCall(str(error), requeue=True)


def _is_refusal(body: Callable[..., Any], error: TypeError) -> bool:
    function = inspect.unwrap(body)
    code = getattr(function, "__code__", None)
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    if code is None or not frames or any(frame.f_code is code for frame in frames):
        return False
    if frames[-1].f_globals is vars(inspect):  # a decorator has used `Signature.bind`, whose errors name no function
        signature = frames[-1].f_locals.get("self")
        if not isinstance(signature, inspect.Signature):
            return False
        is_declared_by_decorator = signature is getattr(body, "__signature__", None)
        return is_declared_by_decorator or [*signature.parameters] == [*signature_of(function).parameters]
    text = error.args[0] if error.args else None
    return isinstance(text, str) and text.startswith(f"{function.__qualname__}() ")
