"""What has Celery's name and not all of its methods: asked for one that is missing, it says what stands in its place."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, ClassVar


class SaysInstead:
    """An object that knows what it lacks."""

    instead: ClassVar[Mapping[str, str]] = {}
    """Missing name: what to say of it."""

    if not TYPE_CHECKING:  # to type checkers it is a slip like any other

        def __getattr__(self, name: str) -> Any:
            if hasattr(type(self), name):  # it is there, and has raised AttributeError itself: that is what to tell
                return object.__getattribute__(self, name)
            words = f"{type(self).__name__!r} object has no attribute {name!r}"
            if name in self.instead:
                words += f": {self.instead[name]}"
            raise AttributeError(words, name=name, obj=self)
