"""The options that combine their values if they are repeated. `CliCommand` refuses any other repeated option."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import click

from celeriac._core.model.advice.shell import quote
from celeriac._core.monitoring.search import find_unquoted_phrase, search_word
from celeriac._core.monitoring.shown_calls import text_of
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

    for text in texts:
        _refuse_unquoted_phrase(text)
    return " ".join(texts) if texts else None


def _refuse_unquoted_phrase(text: str) -> None:
    """Refuse a text in which a plain word may be a part of the value before it.

    A shell passes ``tenant="Globex Enterprise"`` without the quotes. As search words, that would select the calls of the
    tenant Globex that contain the word Enterprise.
    """
    found = find_unquoted_phrase(text)
    if found is None:
        return

    name, (value, *plain_words) = found
    as_one_value = search_word(name, text_of(" ".join([value, *plain_words])))
    as_further_words = f"{quote(f'{name}={value}')} --match {quote(' '.join(plain_words))}"
    raise click.BadParameter(
        f"it is unclear where the value of {name} ends, because a shell removes quotes.\n"
        f"For one value with spaces, write: --match {quote(as_one_value)}\n"
        f"For a value and further words, write: --match {as_further_words}"
    )


def _all_names(_ctx: click.Context, _param: click.Parameter, lists: Sequence[Sequence[str]]) -> tuple[str, ...] | None:
    return tuple(dict.fromkeys(name for names in lists for name in names)) or None
