"""The options that the commands with an HTTP server share."""

from __future__ import annotations

import importlib.util
from collections.abc import Sequence

import click
from msgspec import Struct

from celeriac._core.model.advice.extras import install_command
from celeriac._core.model.errors import MissingDependency
from celeriac.cli.typed_options import Decorator, pass_group, stacked
from celeriac.web.security import Access


class ServerOptions(Struct, frozen=True):
    """The address of an HTTP server, and who may use it."""

    host: str
    port: int
    token: str | None
    allow_host: Sequence[str]
    read_only: bool


def server_options(default_port: int) -> Decorator:
    """Return a decorator that adds the options of `ServerOptions`, and passes them as `server`."""
    return stacked(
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
        pass_group("server", ServerOptions),
    )


def read_access(
    server: ServerOptions,
    *,
    user_header: str | None = None,
    trusted_proxies: Sequence[str] = (),
    metrics_token: str | None = None,
) -> Access:
    """Return the access rules that the options describe. Call it before importing Starlette.

    Raises:
        MissingDependency: The ``web`` extra is not installed.
    """
    for package in ("starlette", "uvicorn"):
        if importlib.util.find_spec(package) is None:
            raise MissingDependency(f"This command needs {package}", install_command("web"))
    return Access(
        token=server.token,
        allowed_hosts=server.allow_host,
        read_only=server.read_only,
        user_header=user_header,
        trusted_proxies=trusted_proxies,
        metrics_token=metrics_token,
    )
