"""Base classes for the commands that other packages add to the command line."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

import click

from celeriac.cli.extensions import ExtensionCommand as CeleryCommand
from celeriac.cli.extensions import ExtensionContext as CLIContext
from celeriac.cli.params import LEVEL as LOG_LEVEL
from celeriac.cli.params import NAMES as COMMA_SEPARATED_LIST

__all__ = ["COMMA_SEPARATED_LIST", "LOG_LEVEL", "CLIContext", "CeleryCommand", "CeleryOption", "handle_preload_options"]

_F = TypeVar("_F", bound=Callable[..., Any])


class CeleryOption(click.Option):
    """An option whose default can come from the context. `help_group` is accepted and not shown."""

    def __init__(
        self,
        *args: Any,
        help_group: str | None = None,
        default_value_from_context: str | None = None,
        **kwargs: Any,
    ) -> None:
        self.help_group = help_group
        if default_value_from_context:
            kwargs["default"] = lambda: getattr(click.get_current_context().obj, default_value_from_context)
        super().__init__(*args, **kwargs)


def handle_preload_options(function: _F) -> _F:
    """Return the function unchanged, because `CeleryCommand` handles the preload options."""
    return function
