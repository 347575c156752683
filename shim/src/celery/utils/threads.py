"""Thread-local storage."""

from __future__ import annotations

from threading import get_ident
from threading import local as Local  # noqa: N812 - Celery's name
from typing import Any

__all__ = ["Local", "LocalStack", "get_ident"]


class LocalStack(Local):
    """A stack of which each thread has its own."""

    def __init__(self) -> None:
        self.stack: list[Any] = []

    def push(self, value: Any) -> None:
        """Put a value on top."""
        self.stack.append(value)

    def pop(self) -> Any:
        """Remove and return the top value, or return None if there is none."""
        return self.stack.pop() if self.stack else None

    @property
    def top(self) -> Any:
        """The top value, or None."""
        return self.stack[-1] if self.stack else None

    def __len__(self) -> int:
        return len(self.stack)
