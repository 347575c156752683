"""The options that the commands with an HTTP server share."""

from __future__ import annotations

import importlib.util
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

import click

from celeriac._core.model.advice.extras import install_command
from celeriac._core.model.errors import MissingDependency
from celeriac.web.security import Access

_Command = TypeVar("_Command", bound=Callable[..., Any])


def server_options(default_port: int) -> Callable[[_Command], _Command]:
    """Return a decorator that adds ``host``, ``port``, and the options that `read_access` reads."""
    options = (
        click.option("--host", default="127.0.0.1", show_default=True, help="Address to listen on."),
        click.option(
            "--port", type=click.IntRange(0, 65535), default=default_port, show_default=True, help="Port to listen on."
        ),
        click.option(
            "--token",
            "--password",
            "token",
            metavar="SECRET",
            help="Secret that clients must send. Required, with 16 characters or more, unless --host is a loopback address.",
        ),
        click.option(
            "--allow-host", metavar="NAME", multiple=True, help="Host name that clients use. May be repeated."
        ),
        click.option("--read-only", is_flag=True, help="Refuse every request that would change something."),
    )

    def decorate(command: _Command) -> _Command:
        for option in reversed(options):
            command = option(command)
        return command

    return decorate


def read_access(params: Mapping[str, Any], **further: Any) -> Access:
    """Return the access rules that the options and `further` describe. Call it before importing Starlette.

    Raises:
        MissingDependency: The ``web`` extra is not installed.
    """
    for package in ("starlette", "uvicorn"):
        if importlib.util.find_spec(package) is None:
            raise MissingDependency(f"This command needs {package}", install_command("web"))
    return Access(token=params["token"], allowed_hosts=params["allow_host"], read_only=params["read_only"], **further)
