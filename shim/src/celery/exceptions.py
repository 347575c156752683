"""An alias of `celeriac.exceptions`."""

from typing import NoReturn

from celeriac.exceptions import *  # noqa: F403


def reraise(tp: type[BaseException], value: BaseException, tb: object = None) -> NoReturn:  # noqa: ARG001 - Celery's signature
    """Raise `value`, with `tb` if one is given."""
    if tb is not None and value.__traceback__ is not tb:
        raise value.with_traceback(tb)  # type: ignore[arg-type]
    raise value
