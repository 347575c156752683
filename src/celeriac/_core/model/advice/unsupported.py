"""Helpful errors for classes that have a Celery name but lack some of its methods."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, ClassVar


class MissingAttributeHints:
    """A mixin that names the alternative in the `AttributeError` for a missing attribute."""

    _alternatives: ClassVar[Mapping[str, str]] = {}
    """The hint for each missing attribute name."""

    if not TYPE_CHECKING:  # type checkers should still report missing attributes

        def __getattr__(self, name: str) -> Any:
            if hasattr(type(self), name):  # the attribute exists and raised AttributeError itself: raise that error
                return object.__getattribute__(self, name)
            message = f"{type(self).__name__!r} object has no attribute {name!r}"
            if name in self._alternatives:
                message += f": {self._alternatives[name]}"
            raise AttributeError(message, name=name, obj=self)
