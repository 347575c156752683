"""An alias of `celeriac.exceptions`."""

from typing import NoReturn

from celeriac.exceptions import *  # noqa: F403


def reraise(_kind: type[BaseException], error: BaseException, traceback: object = None) -> NoReturn:
    """Raise `error`, with `traceback` if one is given."""
    if traceback is not None and error.__traceback__ is not traceback:
        raise error.with_traceback(traceback)  # type: ignore[arg-type]
    raise error
