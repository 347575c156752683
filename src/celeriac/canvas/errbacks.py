"""The choice between the two ways of calling an error callback: directly with the error, or as a task with an id."""

from __future__ import annotations

import inspect
from inspect import Parameter
from typing import Any

from celeriac.model.canvas import Leaf
from celeriac.model.introspection import signature_of

_POSITIONAL_KINDS = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)


def takes_errors(function: Any, errback: Leaf) -> bool:
    """Return True for a plain function of several positional parameters, unless only the call with a task id fits it."""
    if hasattr(function, "__func__"):
        return False
    try:
        declared = signature_of(function)
    except (TypeError, ValueError):  # a built-in or compiled function that cannot be inspected
        return False
    kinds = [parameter.kind for parameter in declared.parameters.values()]
    if Parameter.VAR_POSITIONAL not in kinds and sum(kind in _POSITIONAL_KINDS for kind in kinds) <= 1:
        return False
    return errback.immutable or _accepts(declared, 3, errback) or not _accepts(declared, 1, errback)


def _accepts(declared: inspect.Signature, leading: int, errback: Leaf) -> bool:
    """Return True if the function can be called with `leading` arguments before the stored ones."""
    try:
        declared.bind(*[None] * leading, *errback.args, **errback.kwargs)
    except TypeError:
        return False
    return True
