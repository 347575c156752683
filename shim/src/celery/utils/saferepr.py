"""A `repr` with a length limit."""

from celeriac._core.wire import saferepr as _core


def saferepr(o: object, maxlen: int | None = None, maxlevels: int = _core.DEPTH_MAX) -> str:
    """Return a representation of at most about `maxlen` characters and `maxlevels` levels. It never raises."""
    return _core.saferepr(o, maxlen or 1 << 30, maxlevels)
