"""The decorators that make a function in `celeriac.console.endpoints` a JSON endpoint at ``/api/PATH``.

The function takes the `Cluster` and then the request's parameters, which are checked against its annotations. Unknown
and invalid ones are refused with an error that names them. It returns JSON data, which may contain structs.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from functools import partial
from typing import Annotated, Any, Literal, get_type_hints

from msgspec import NODEFAULT, Meta, Struct, defstruct
from msgspec.structs import asdict

from celeriac._core.rules.typed_names import trimmed

Name = Annotated[str, Meta(min_length=1, max_length=1000, pattern=r"^[^\x00]*$")]
Time = Annotated[float, Meta(ge=0, le=1e12)]
"""POSIX seconds."""
Limit = Annotated[int, Meta(ge=1, le=1000)]

Handler = Callable[..., Any]


class ApiEndpoint(Struct, frozen=True):
    """A function with its route, and the struct of its parameters."""

    method: Literal["GET", "POST"]
    path: str
    handler: Handler
    params: type[Struct]
    typed: Sequence[str] = ()
    """The parameters that are names or keys from a form."""

    def arguments(self, params: Struct) -> dict[str, Any]:
        """Return the handler's arguments for the parameters of a request. Raises InvalidArgument."""
        return {name: trimmed(name, value) if name in self.typed else value for name, value in asdict(params).items()}


def query(path: str) -> Callable[[Handler], ApiEndpoint]:
    """Serve a function that changes nothing with GET. Its parameters come from the query string."""
    return partial(_endpoint, "GET", path)


def action(path: str, *, typed: Sequence[str] = ()) -> Callable[[Handler], ApiEndpoint]:
    """Serve a function with POST, which a read-only console refuses. Its parameters come from the JSON body.

    The parameters in `typed` are names or keys that an operator types, and are trimmed. The others are not, because a
    button sends a name as it is stored, and that may end with a space.
    """
    return partial(_endpoint, "POST", path, typed=typed)


def _endpoint(method: Literal["GET", "POST"], path: str, handler: Handler, typed: Sequence[str] = ()) -> ApiEndpoint:
    hints = get_type_hints(handler, include_extras=True)
    _, *parameters = inspect.signature(handler).parameters.values()
    fields = [
        (each.name, hints[each.name], NODEFAULT if each.default is each.empty else each.default) for each in parameters
    ]
    params = defstruct("Params", fields, kw_only=True, forbid_unknown_fields=True)
    return ApiEndpoint(method, path, handler, params, typed)
