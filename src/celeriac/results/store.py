"""`app.backend`: results by the ids of their tasks, under the names that programs for Celery use.

What keeps them only writes, reads and forgets records (`model.ports.Backend`). The rest is here, once for all of them.
"""

# An app and its results know each other's types; at run time the imports go one way.
# pyright: reportImportCycles=false

from __future__ import annotations

import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, ClassVar

from celeriac.model import states
from celeriac.model.context import Context
from celeriac.model.errors import NoEffectWarning, TaskRevokedError
from celeriac.model.instead import MissingAttributeHints
from celeriac.model.urls import mask_url
from celeriac.results.ends import as_dict
from celeriac.results.groups import GroupResult
from celeriac.stores_of import backend_url
from celeriac.storing import write_state
from celeriac.wire.records import ResultMeta

if TYPE_CHECKING:
    from celeriac.app import Celeriac


class ResultStore(MissingAttributeHints):
    """The results of one app. Nothing is cached, and nothing is opened before it is needed.

    All that reads or writes raises BackendUnavailable while the store is away. Where results are disabled, writing does nothing
    and reading raises NotImplementedError.
    """

    instead: ClassVar[Mapping[str, str]] = {
        **dict.fromkeys(
            ("apply_chord", "on_chord_part_return", "set_chord_size", "add_to_chord", "on_task_call"),
            "workers count the parts of chords as they end; send a chord(), and enlarge it with task.add_to_chord()",
        ),
        **dict.fromkeys(("client", "get", "set", "delete"), "make a client of your own for keys of your own"),
    }

    def __init__(self, app: Celeriac) -> None:
        self.app = app

    def as_uri(self, include_password: bool = False) -> str:
        """Its address, without the password unless that is asked for."""
        address = str(backend_url(self.app.conf)) if self.app.watcher.keeps_results() else "disabled://"
        return address if include_password else mask_url(address)

    def ensure_chords_allowed(self) -> None:
        """Raise NotImplementedError, naming the setting, if it cannot count the parts of chords."""
        self.app.watcher.joins()

    # reading

    def get_task_meta(self, task_id: str, cache: bool = True) -> dict[str, Any]:
        """The record of a task: ``status``, ``result``, ``traceback``, ``children``, ``date_done``, ... An unknown one is
        PENDING."""
        return as_dict(self._meta(task_id))

    def get_state(self, task_id: str) -> str:
        """Its state now."""
        return self._meta(task_id).status

    get_status = get_state

    def get_result(self, task_id: str) -> Any:
        """What it returned or raised, or the data of the state it is in."""
        return self._meta(task_id).result

    def get_traceback(self, task_id: str) -> str | None:
        """The worker's traceback as text, if something was raised."""
        return self._meta(task_id).traceback

    def get_children(self, task_id: str) -> Sequence[Any] | None:
        """What it has sent, each as `result_from_tuple` takes it."""
        return self._meta(task_id).children

    def get_many(
        self, task_ids: Iterable[str], timeout: float | None = None, **options: Any
    ) -> Iterator[tuple[str, dict[str, Any]]]:
        """``(id, record)`` of each task as it ends; options as for `ResultSet.iter_native`. Raises TimeoutError after `timeout`
        seconds."""
        return self.app.ResultSet(map(self.app.AsyncResult, task_ids)).iter_native(timeout, **options)

    def wait_for(self, task_id: str, timeout: float | None = None, **options: Any) -> dict[str, Any]:
        """The record of one task when it has ended, however it did; as `get_many`."""
        return dict(self.get_many([task_id], timeout, **options))[task_id]

    def _meta(self, task_id: str) -> ResultMeta:
        return self.app.AsyncResult(task_id)._meta()  # noqa: SLF001 - the one way from an id to its record

    # writing

    def store_result(
        self, task_id: str, result: Any, state: str, traceback: str | None = None, request: Context | None = None
    ) -> Any:
        """Record a state with its data, or its exception, and return that. Who waits is told; a SUCCESS is never replaced.

        With the task's `request` the record names group and parent, and finds its way with ``rpc://``. Raises EncodeError.
        """
        write_state(self.app, task_id, state, result, request, traceback)
        return result

    def mark_as_started(self, task_id: str, **meta: Any) -> None:
        """Record STARTED."""
        self.store_result(task_id, meta, states.STARTED)

    def mark_as_retry(
        self, task_id: str, exc: BaseException, traceback: str | None = None, request: Context | None = None
    ) -> None:
        """Record RETRY, and why. Nothing is sent again by that."""
        self.store_result(task_id, exc, states.RETRY, traceback, request)

    def mark_as_done(
        self,
        task_id: str,
        result: Any,
        request: Context | None = None,
        store_result: bool = True,
        state: str = states.SUCCESS,
    ) -> None:
        """Record a result. Workflows go on from the end of a run alone: a `request` that is part of one is warned of."""
        _warn_of_workflow(request)
        if store_result:
            self.store_result(task_id, result, state, request=request)

    def mark_as_failure(
        self,
        task_id: str,
        exc: BaseException,
        traceback: str | None = None,
        request: Context | None = None,
        store_result: bool = True,
        call_errbacks: bool = True,
        state: str = states.FAILURE,
    ) -> None:
        """Record an exception. No error callback is called, see `mark_as_done`."""
        _warn_of_workflow(request)
        if store_result:
            self.store_result(task_id, exc, state, traceback, request)

    def mark_as_revoked(
        self,
        task_id: str,
        reason: str = "",
        request: Context | None = None,
        store_result: bool = True,
        state: str = states.REVOKED,
    ) -> None:
        """Record REVOKED, as `mark_as_done` does a result. To keep the task from running, use `AsyncResult.revoke`."""
        _warn_of_workflow(request)
        if store_result:
            self.store_result(task_id, TaskRevokedError(reason), state, request=request)

    def forget(self, task_id: str) -> None:
        """Delete the record: the id is PENDING again."""
        self.app.AsyncResult(task_id).forget()

    # groups

    def save_group(self, group_id: str, result: GroupResult[Any]) -> GroupResult[Any]:
        """Keep the members of `result` under this id; as `GroupResult.save`."""
        self.app.GroupResult(group_id, result.results, result.parent).save()
        return result

    def restore_group(self, group_id: str, cache: bool = True) -> GroupResult[Any] | None:
        """The group that was saved under this id; None if there is none."""
        return self.app.GroupResult.restore(group_id)

    def delete_group(self, group_id: str) -> None:
        """Undo `save_group`; the results stay."""
        self.app.GroupResult(group_id).delete()

    # what is so without being asked for

    def cleanup(self) -> None:
        """Nothing is left to do: results go by themselves when `result_expires` is over."""

    process_cleanup = cleanup

    def reload_task_result(self, task_id: str) -> None:
        """Nothing is left to do: each look asks the store."""

    reload_group_result = reload_task_result

    def __repr__(self) -> str:
        return f"<{type(self).__name__}: {self.as_uri()}>"


class DisabledBackend(ResultStore):
    """That of an app which keeps no results; programs tell it by its class."""


def _warn_of_workflow(request: Context | None) -> None:
    if request is not None and (request.chord or request.chain or request.errbacks):
        warnings.warn(
            f"marking task {request.id} by hand writes its record alone: its chord, chain and error callbacks follow from "
            "what the task itself returns or raises",
            NoEffectWarning,
            stacklevel=3,
        )
