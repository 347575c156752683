"""The roles of the console's users. `web/security.py` finds out who the user is, and this module what they may do.

Actions are allowed by their names. The pages in the browser request ``/api/info`` to learn which actions to offer to
the user.
"""

from __future__ import annotations

import inspect
import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal, TypeAlias, TypeVar, get_args

from starlette.concurrency import run_in_threadpool
from starlette.datastructures import Headers
from starlette.responses import HTMLResponse

from celeriac._core.model.errors import ImproperlyConfigured
from celeriac.console.refusals import REFUSAL_HEADERS, refusal_page, wants_page
from celeriac.web.security import (
    READING_METHODS,
    AsgiApp,
    Receive,
    RequestError,
    Scope,
    Send,
    Visitor,
    route_path,
    user_name,
)

log = logging.getLogger("celeriac.console")

_User = TypeVar("_User")

Role: TypeAlias = Literal["none", "read", "write"]
"""What a user may do: nothing, see everything, or also change things."""

Authorize: TypeAlias = Callable[[_User, str | None], Role]
"""A function of a user and an action that returns a `Role`.

Every request asks it with the action None, and is refused for ``"none"``. An action, such as ``"queues/purge"``, also
needs ``"write"`` for its name. If it raises or returns anything else, the request is refused with status 500.
"""


@dataclass(frozen=True)
class Grant:
    """The user of a request that may go ahead. Routes find it in ``scope["celeriac.grant"]``."""

    name: str
    """The user's name for the log."""
    address: str | None
    is_verified: bool = False
    """Whether a proxy or the enclosing application has confirmed `name`. Otherwise the client may have chosen it."""
    actions: Sequence[str] = ()
    """The actions that the pages offer. It is filled in only for ``/api/info``."""
    post_headers: Mapping[str, str] = field(default_factory=dict)
    """The headers that the pages must send with each action."""

    def as_json(self) -> dict[str, Any]:
        """Return what the pages need to know."""
        return {
            "user": self.name if self.is_verified else None,
            "actions": self.actions,
            "read_only": not self.actions,
            "post_headers": self.post_headers,
        }

    def log_action(self, action: str, outcome: str, count: int | None = None) -> None:
        """Log who did what."""
        extra = {"action": "console_action", "user": self.name, "count": count}
        address = self.address or "a local socket"
        log.info("User %.100r at %s: %s: %s", self.name, address, action, outcome, extra=extra)


def validate_authorize(authorize: Any) -> None:
    """Raise `ImproperlyConfigured` unless `authorize` is a plain function of two arguments."""
    text = f"authorize: {authorize!r} must be a function that takes (user, action)"
    if inspect.iscoroutinefunction(authorize):
        raise ImproperlyConfigured(f"{text}; define it without async")
    try:
        inspect.signature(authorize).bind("user", "action")
    except (TypeError, ValueError) as exc:
        raise ImproperlyConfigured(f"{text}: {exc}") from exc


def check_request(
    authorize: Authorize[_User], user: _User, grant: Grant, *, method: str, path: str, actions: Sequence[str]
) -> Grant:
    """Ask `authorize` about one request.

    Args:
        authorize: The application's function.
        user: Its first argument.
        grant: The user's name and address.
        method: The HTTP method.
        path: The path below the mount point.
        actions: The actions that the console offers to anyone.

    Returns:
        `grant` unchanged. For ``/api/info``, a copy of it with the actions that this user may carry out.

    Raises:
        RequestError: The request is refused, or `authorize` has failed.
    """

    def role_for(action: str | None) -> Role:
        subject = f"user {grant.name[:100]!r} and action {action!r}"
        try:
            role = authorize(user, action)
        except Exception as exc:
            log.exception("The console's authorize function failed for %s", subject)
            raise RequestError("authorize", f"it raised {type(exc).__name__} for {subject}; see the log", 500) from exc
        if role not in get_args(Role):
            text = f"it returned {role!r:.100} for {subject}; return 'none', 'read' or 'write'"
            log.error("The console's authorize function is wrong: %s", text)
            raise RequestError("authorize", text, 500)
        return role

    has_access = role_for(None) != "none"
    if method not in READING_METHODS:
        action = path.removeprefix("/api/")
        # `authorize` sees only exact names, so that another spelling cannot get past a list of forbidden ones.
        if action not in actions:
            raise RequestError("path", f"there is no action {action[:100]!r}", 404 if has_access else 403)
        if not has_access or role_for(action) != "write":
            grant.log_action(action, "refused")
            raise RequestError("user", f"{grant.name[:100]!r} may not do {action!r}", 403)

    if not has_access:
        raise RequestError("user", f"{grant.name[:100]!r} has no access to this console", 403)
    if path == "/api/info":
        return replace(grant, actions=[action for action in actions if role_for(action) == "write"])
    return grant


class GrantMiddleware:
    """ASGI middleware that applies `authorize` to the requests that `AccessMiddleware` has admitted."""

    def __init__(self, app: AsgiApp, authorize: Authorize[str] | None, actions: Sequence[str]) -> None:
        self.app = app
        self.authorize = authorize
        self.actions = actions

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one connection."""
        # Django's view has already put a grant into the scope. It calls `authorize` itself, because that function may
        # query the database, and must do so on the thread of Django's request.
        if scope["type"] == "http" and "celeriac.grant" not in scope:
            try:
                scope["celeriac.grant"] = await self._grant(scope)
            except RequestError as error:
                if not wants_page(route_path(scope), Headers(scope=scope).get("accept", "")):
                    raise
                await HTMLResponse(refusal_page(error), error.status, REFUSAL_HEADERS)(scope, receive, send)
                return

        await self.app(scope, receive, send)

    async def _grant(self, scope: Scope) -> Grant:
        visitor: Visitor = scope["celeriac.visitor"]
        grant = Grant(user_name(scope), visitor.address, is_verified=visitor.user is not None)
        # A probe or Prometheus was admitted for this one path. It is no user, so it has no role to ask for.
        if visitor.is_monitor:
            return grant

        actions = () if scope["celeriac.access"].read_only else self.actions
        if self.authorize is None:
            return replace(grant, actions=actions)
        if visitor.user is None:
            raise RequestError("user", "nobody is logged in; the enclosing application must set scope['user']", 403)

        return await run_in_threadpool(
            check_request,
            self.authorize,
            visitor.user,
            grant,
            method=scope["method"],
            path=route_path(scope),
            actions=actions,
        )
