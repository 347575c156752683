"""A dictionary with attribute access."""

from typing import Any


class AttributeDict(dict[str, Any]):
    """A dictionary in which ``d.name`` is the same as ``d["name"]``."""

    def __getattr__(self, name: str) -> Any:
        try:
            return self[name]
        except KeyError:
            raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}") from None

    def __setattr__(self, name: str, value: Any) -> None:
        self[name] = value


__all__ = ["AttributeDict"]
