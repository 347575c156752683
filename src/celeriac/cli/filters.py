"""The options that combine their values if they are repeated. `CliCommand` refuses any other repeated option."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import click

from celeriac.cli import params as cli_params
from celeriac.cli.typed_options import Decorator


class _CombiningOption(click.Option):
    """An option that may be repeated, and for which an environment variable or a default is a single use."""

    def value_from_envvar(self, ctx: click.Context) -> str | None:
        # Click would take each word for a further use, and so split the name of a queue such as "bulk mail".
        return self.resolve_envvar_value(ctx)

    def type_cast_value(self, ctx: click.Context, value: Any) -> Any:
        return super().type_cast_value(ctx, [value] if isinstance(value, str) else value)


def match_option(*aliases: str, help: str = "Only those with all these words, or argument=value.") -> Decorator:  # noqa: A002 - as in click
    """Return ``--match``, whose value is the parameter `search`: the words of all its uses, or None."""
    return click.option(
        "--match",
        *aliases,
        "search",
        cls=_CombiningOption,
        metavar="WORDS",
        multiple=True,
        callback=_all_words,
        help=f"{help} May be repeated.",
    )


def names_option(*declarations: str, help: str) -> Decorator:  # noqa: A002 - as in click
    """Return an option that takes names, separated by commas. Its value has the names of all its uses, or is None."""
    return click.option(
        *declarations,
        cls=_CombiningOption,
        type=cli_params.NAMES,
        metavar="A,B",
        multiple=True,
        callback=_all_names,
        help=help,
    )


def _all_words(_ctx: click.Context, _param: click.Parameter, texts: Sequence[str]) -> str | None:
    # Such a text is usually an unset variable, and without it more tasks would be selected than were meant.
    if len(texts) > 1 and not all(text.strip() for text in texts):
        raise click.BadParameter("one of its values is empty; give words or leave it out")
    return " ".join(texts) if texts else None


def _all_names(_ctx: click.Context, _param: click.Parameter, lists: Sequence[Sequence[str]]) -> tuple[str, ...] | None:
    return tuple(dict.fromkeys(name for names in lists for name in names)) or None
