"""The legacy ``from celery.registry import tasks``: a proxy for the current app's task registry."""

from collections.abc import Iterator

from celeriac._state import Proxy, get_current_app


class _Tasks(Proxy):
    __slots__ = ()

    def __contains__(self, name: object) -> bool:
        return name in self._get_current_object()

    def __iter__(self) -> Iterator[str]:
        return iter(self._get_current_object())

    def __len__(self) -> int:
        return len(self._get_current_object())


tasks = _Tasks(lambda: get_current_app().tasks)

__all__ = ["tasks"]
