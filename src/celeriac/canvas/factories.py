"""Creation of signatures from task names, tasks and dictionaries."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, overload

from celeriac._client.protocols import AppLike
from celeriac.canvas.signature import Signature


def signature(varies: Any, *args: Any, **kwargs: Any) -> Signature[Any]:
    """Create a signature: ``signature(task, args, kwargs, options)``.

    Args:
        varies: A task, a task name, a signature (which is cloned), or the dictionary form of any kind of signature.
        *args: Passed on to `Signature`, or to `Signature.clone` if `varies` is a signature or a dictionary.
        **kwargs: Passed on in the same way, except `app`, the app that sends the signature.

    Returns:
        A new signature of the matching class, such as `chain` for the dictionary form of a chain.

    Raises:
        TypeError: `varies` does not describe a signature.
    """
    app: AppLike | None = kwargs.pop("app", None)
    if isinstance(varies, Signature):
        copy = varies.clone(*args, **kwargs)
        return copy if app is None else copy.wrap_expression(copy.expression, app)
    if isinstance(varies, Mapping):
        made: Signature[Any] = Signature.from_dict(varies, app)
        return made.clone(*args, **kwargs) if args or kwargs else made
    made = Signature(varies, *args, **kwargs)
    return made if app is None else Signature.of(made.expression, app)


subtask = signature
"""The older name of `signature`."""


@overload
def maybe_signature(d: None, app: AppLike | None = None, clone: bool = False) -> None: ...
@overload
def maybe_signature(d: Mapping[str, Any], app: AppLike | None = None, clone: bool = False) -> Signature[Any]: ...
def maybe_signature(
    d: Mapping[str, Any] | None, app: AppLike | None = None, clone: bool = False
) -> Signature[Any] | None:
    """Convert a dictionary to a signature, unless it already is one.

    Args:
        d: A signature, its dictionary form, or None.
        app: The app that a newly created signature is bound to.
        clone: Return a new signature even if `d` is one.

    Returns:
        The signature, or None if `d` is None.
    """
    if d is None:
        return None
    if isinstance(d, Signature) and not clone:
        return d
    return signature(d, app=app)
