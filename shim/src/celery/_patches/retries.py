"""Passing a retry through the application's overrides of `apply_async` and `send_task`, as Celery does.

Celeriac makes a retry from the message of the run, and commits it with the run's outcome. Celery sends it like any other
call, so programs rely on an override to log it, to add to its arguments or to choose its options.

The override is therefore called with Celery's options for the retry. The call that it passes on under the same id is not
published. Its arguments, and the options that the override has changed, go into Celeriac's retry. An override that sends
the call later or elsewhere, as an outbox does, is responsible for the retry, as it is in Celery.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from copy import copy
from functools import partial
from typing import Any

from celeriac._client.overrides import intercepting_call, with_declared_options
from celeriac._client.own_message import native_options
from celeriac._client.retry import is_equal, without_repeats
from celeriac._core.model.context import RETRY_LEFT_TO_OVERRIDE, queue_of_request
from celeriac._core.model.errors import Reject
from celeriac._core.runtime.off_loop import call_with_queries
from celeriac.app.task_internals import TaskInternals
from celery._attributes import extends

log = logging.getLogger("celeriac.worker")

_collect_retry = TaskInternals.collect_retry


@extends(TaskInternals)
class _TaskInternals:
    def collect_retry(self: Any, args: Any, kwargs: Any, options: Mapping[str, Any], cause: Any) -> None:
        task = self.task
        request = task.request
        resolved = self.resolved()
        is_overridden = resolved.own_apply_async or resolved.own_send_task
        is_sent = request.fields is not None and not request.is_eager and not resolved.always_eager
        if not (is_overridden and is_sent) or native_options(task):  # a feature's retry must not depend on an override
            _collect_retry(self, args, kwargs, options, cause)
            return

        args, kwargs = without_repeats(task, request.fields, args, kwargs)
        offered_args = tuple(request.args if args is None else args)
        offered_kwargs = request.kwargs if kwargs is None else kwargs
        offered = {**_options_to_repeat(request), **options}
        inherited = with_declared_options(resolved, offered)
        collected = []

        def collect(sent_args: Sequence[Any], sent_kwargs: Mapping[str, Any], sent: Mapping[str, Any]) -> None:
            # The rest is left to the run's own message, which has more than these options can express.
            chosen = {
                name: value
                for name, value in sent.items()
                if value is not None and (name in options or not is_equal(value, inherited.get(name)))
            }
            new_args = args if is_equal(tuple(sent_args), offered_args) else sent_args
            new_kwargs = kwargs if is_equal(sent_kwargs, offered_kwargs) else sent_kwargs
            _collect_retry(self, new_args, new_kwargs, chosen, cause)
            collected.append(chosen)

        # An override may change these in place, and that has to show in the comparison.
        copies = {name: copy(value) if type(value) in {dict, list} else value for name, value in offered.items()}
        send = partial(task.apply_async, offered_args, dict(offered_kwargs), **copies)
        try:
            with intercepting_call(task.name, offered["task_id"], collect):
                call_with_queries(send)
        except Reject:
            raise
        except Exception as error:
            raise Reject(error, requeue=False) from error

        if not collected:
            request.update({RETRY_LEFT_TO_OVERRIDE: True})
            text = "Task %s[%s] leaves its retry to an override of apply_async or send_task"
            log.info(text, task.name, request.id, extra={"action": "retry_left_to_override"})


def _options_to_repeat(request: Any) -> dict[str, Any]:
    """Return the options that an override gets for a retry in Celery, before those that `retry` was given."""
    return {
        **request.as_execution_options(),
        "queue": queue_of_request(request),
        "priority": (request.delivery_info or {}).get("priority"),
        "ignore_result": request.ignore_result,
        "retries": request.retries + 1,
        "countdown": None,
        "eta": None,
    }
