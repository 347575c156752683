"""`GroupResult`: the results of a group, which can be saved and found again."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, cast

from celeriac.current import get_current_app
from celeriac.results.base import ResultBase, rebuilt
from celeriac.results.handle import R_co
from celeriac.results.sets import ResultSet
from celeriac.wire.records import SAVED_GROUP, RecordHead, encode_group
from celeriac.wire.serializers import serializer_named

if TYPE_CHECKING:
    from celeriac.app import Celeriac


class GroupResult(ResultSet[R_co]):
    """The results of a group: as a `ResultSet`, with an id, by which it can be saved and found again."""

    __slots__ = ("id",)

    def __init__(
        self: GroupResult[Any],
        id: str | None = None,  # noqa: A002 - Celery's public name
        results: Iterable[ResultBase] | None = None,
        parent: ResultBase | None = None,
        app: Celeriac | None = None,
        **_options: Any,
    ) -> None:
        super().__init__(results or (), app)
        self.id = id
        self.parent = parent

    def save(self, backend: Any = None) -> GroupResult[R_co]:
        """Keep ids and order of the members in the backend, for `restore`. Raises ValueError without an id,
        NotImplementedError where the backend keeps nothing for others."""
        app = self.app
        saved = _storing(app, backend)
        expires_s, serializer = app.conf.seconds("result_expires"), serializer_named(app.conf["result_serializer"])
        head = RecordHead(self._saved_id(), children=None, expires_s=expires_s, serializer=serializer)
        saved.write([encode_group(head, self.as_tuple())])
        return self

    def delete(self, backend: Any = None) -> None:
        """Undo `save`; the results stay."""
        _storing(self.app, backend).forget([self._saved_id()])

    def _saved_id(self) -> str:
        if not self.id:
            raise ValueError("a GroupResult without an id cannot be saved; give it one: GroupResult(id=...)")
        return f"{SAVED_GROUP}{self.id}"

    @classmethod
    def restore(
        cls,
        id: str,  # noqa: A002 - Celery's public name
        backend: Any = None,
        app: Celeriac | None = None,
    ) -> GroupResult[Any] | None:
        """The group that was saved under this id; None if there is none."""
        app = app or (get_current_app() if backend is None else cast("Celeriac", backend.app))
        (record,) = _storing(app, backend).read([f"{SAVED_GROUP}{id}"])
        if record is None:
            return None
        return cast("GroupResult[Any]", rebuilt(app.decode_result(record).result, app))

    def form(self, before: tuple[Any, Any] | None) -> tuple[Any, Any]:
        """``((id, parent), members)``."""
        (_, parent), members = super().form(before)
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


def _storing(app: Celeriac, backend: Any) -> Any:
    """The backend, if it keeps what is to be found again."""
    backend = (app if backend is None else backend.app).watcher.backend()
    if backend.facts.addressed:
        raise NotImplementedError(
            f"groups cannot be saved with result_backend={backend.facts.name}://: results go to the process that sent the task "
            "and are kept nowhere; set result_backend to one that stores them, for instance redis://"
        )
    return backend


class GroupsOf:
    """`GroupResult` for one app: ``app.GroupResult(id, results)`` and ``app.GroupResult.restore(id)``."""

    def __init__(self, app: Celeriac) -> None:
        self._app = app

    def __call__(
        self,
        id: str | None = None,  # noqa: A002 - Celery's public name
        results: Iterable[ResultBase] | None = None,
        parent: ResultBase | None = None,
    ) -> GroupResult[Any]:
        """The handle of a group."""
        return GroupResult(id, results, parent, self._app)

    def restore(self, id: str, backend: Any = None) -> GroupResult[Any] | None:  # noqa: A002 - Celery's public name
        """The group that was saved under this id; None if there is none."""
        return GroupResult.restore(id, backend, self._app)
