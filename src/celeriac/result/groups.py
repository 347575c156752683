"""The `GroupResult` class: the results of a group, which can be saved and restored by id."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, cast

from celeriac._client.protocols import AppLike
from celeriac._core.model.ports import Backend
from celeriac._core.wire.records import SAVED_GROUP, RecordHead, encode_group
from celeriac._settings.serializers import result_serializer
from celeriac._state import get_current_app
from celeriac.result.async_result import R_co
from celeriac.result.base import ResultBase, rebuild_result
from celeriac.result.sets import ResultSet

if TYPE_CHECKING:
    from celeriac.result.backend import ResultStore


class GroupResult(ResultSet[R_co]):
    """The results of a group: a `ResultSet` with an id under which it can be saved and restored.

    Args:
        id: The id of the group.
        results: The results of the members, in order.
        parent: The result of the previous step of the workflow.
        app: The app whose result backend is queried. Defaults to the app of the members.
    """

    __slots__ = ("id",)

    def __init__(
        self: GroupResult[Any],
        id: str | None = None,  # noqa: A002 - Celery's public name
        results: Iterable[ResultBase] | None = None,
        parent: ResultBase | None = None,
        app: AppLike | None = None,
        **_options: Any,
    ) -> None:
        super().__init__(results or (), app)
        self.id = id
        self.parent = parent

    def _ids_to_revoke(self) -> list[str]:
        """Return the ids of the members and the id of the group.

        A member may be a chain, whose result has only the id of its last step. If a workflow ends in this group, all
        its messages name the group's id, so revoking that id also reaches the earlier steps. In a program that is
        written for Celery, only those of a workflow with a durable task name it.
        """
        ids = super()._ids_to_revoke()
        internals = self.app._celeriac
        may_be_named = not internals.follows_celery or internals.has_durable_tasks()
        return [*ids, self.id] if self.id is not None and may_be_named else ids

    def save(self, backend: ResultStore | None = None) -> GroupResult[R_co]:
        """Store the ids and order of the members in the result backend, for `restore`.

        Args:
            backend: The `app.backend` to store the group in. Defaults to that of this result's app.

        Returns:
            This result.

        Raises:
            ValueError: The group has no id.
            NotImplementedError: The backend does not store results, as with ``rpc://``.
        """
        app = self.app
        saved = _get_storing_backend(app, backend)
        expires_s = app.conf.seconds("result_expires")
        serializer = result_serializer(app.conf)
        head = RecordHead(self._saved_id(), children=None, expires_s=expires_s, serializer=serializer)
        saved.write([encode_group(head, self.as_tuple())])
        return self

    def delete(self, backend: ResultStore | None = None) -> None:
        """Delete the saved group, but not the results of its members. Arguments and errors are as for `save`."""
        _get_storing_backend(self.app, backend).forget([self._saved_id()])

    def _saved_id(self) -> str:
        if not self.id:
            raise ValueError("a GroupResult without an id cannot be saved; give it one: GroupResult(id=...)")
        return f"{SAVED_GROUP}{self.id}"

    @classmethod
    def restore(
        cls,
        id: str,  # noqa: A002 - Celery's public name
        backend: ResultStore | None = None,
        app: AppLike | None = None,
    ) -> GroupResult[Any] | None:
        """Load a group that was stored with `save`.

        Args:
            id: The id of the group.
            backend: The `app.backend` to read from. Defaults to that of `app`.
            app: The app of the restored results. Defaults to the app of `backend`, or else the current app.

        Returns:
            The group, or None if none is stored under this id.

        Raises:
            NotImplementedError: The backend does not store results, as with ``rpc://``.
        """
        app = app or (get_current_app() if backend is None else backend.app)
        (record,) = _get_storing_backend(app, backend).read([f"{SAVED_GROUP}{id}"])
        if record is None:
            return None
        return cast("GroupResult[Any]", rebuild_result(app._celeriac.decode_result(record).result, app))

    def tuple_with_parent(self, before: tuple[Any, Any] | None) -> tuple[Any, Any]:
        """Return ``((id, parent), members)``."""
        (_, parent), members = super().tuple_with_parent(before)
        return (self.id, parent), members

    def __bool__(self) -> bool:
        return bool(self.id or self.results)

    def __eq__(self, other: object) -> bool:
        if isinstance(other, GroupResult):
            return bool((other.id, other.results, other.parent) == (self.id, self.results, self.parent))
        if isinstance(other, str):
            return other == self.id
        return NotImplemented

    def __hash__(self) -> int:
        return hash(self.id)

    def __str__(self) -> str:
        return str(self.id)

    def __repr__(self) -> str:
        return f"<{type(self).__name__}: {self.id} [{', '.join(self.as_list())}]>"

    def __reduce__(self) -> tuple[Any, ...]:
        return (type(self), (self.id, self.results, self.parent))


def _get_storing_backend(app: AppLike, backend: ResultStore | None) -> Backend:
    """Return the backend adapter. Raises NotImplementedError if it only delivers results and does not store them."""
    adapter = (app if backend is None else backend.app)._celeriac.result_consumer.backend()
    if adapter.facts.addressed:
        raise NotImplementedError(
            f"groups cannot be saved with result_backend={adapter.facts.name}://: it sends results to the process that sent "
            "the task and does not store them; set result_backend to one that stores them, such as redis://"
        )
    return adapter


class BoundGroupResult:
    """`GroupResult` bound to one app: ``app.GroupResult(id, results)`` and ``app.GroupResult.restore(id)``."""

    def __init__(self, app: AppLike) -> None:
        self._app = app

    def __call__(
        self,
        id: str | None = None,  # noqa: A002 - Celery's public name
        results: Iterable[ResultBase] | None = None,
        parent: ResultBase | None = None,
    ) -> GroupResult[Any]:
        """Create a `GroupResult` for the app."""
        return GroupResult(id, results, parent, self._app)

    def restore(self, id: str, backend: ResultStore | None = None) -> GroupResult[Any] | None:  # noqa: A002 - Celery's public name
        """Return the group that was saved under this id, or None. See `GroupResult.restore`."""
        return GroupResult.restore(id, backend, self._app)
