"""Colours for terminals."""

from __future__ import annotations

from functools import partialmethod
from typing import Any

BLACK, RED, GREEN, YELLOW, BLUE, MAGENTA, CYAN, WHITE = range(8)
OP_SEQ, COLOR_SEQ, RESET_SEQ = "\033[%dm", "\033[1;%dm", "\033[0m"

_COLORS = ("black", "red", "green", "yellow", "blue", "magenta", "cyan", "white")
_STYLES = {"reset": 0, "bold": 1, "underline": 4, "blink": 5, "reverse": 7, "bright": 8}


def fg(s: int) -> str:
    """Return the escape sequence for the colour with this ANSI code."""
    return COLOR_SEQ % s


class colored:  # noqa: N801 - Celery's name
    """Styled text: ``str(colored(enabled=True).red("failed"))``. There is a method for each colour and style."""

    def __init__(self, *s: object, enabled: bool = True, op: str = "") -> None:
        self.s, self.enabled, self.op = s, enabled, op
        self.names = {name: getattr(self, name) for name in _COLORS}

    def node(self, s: tuple[object, ...], op: str) -> colored:
        """Return the parts `s`, styled by the escape sequence `op`."""
        return type(self)(*s, enabled=self.enabled, op=op)

    def no_color(self) -> str:
        """Return the plain text."""
        return "".join(part.no_color() if isinstance(part, colored) else str(part) for part in self.s)

    def embed(self) -> str:
        """Return the text without the sequence that ends its style."""
        return (self.op if self.enabled else "") + "".join(map(str, self.s))

    def _styled(self, op: str, *s: object) -> colored:
        return self.node(s, op)

    def __add__(self, other: Any) -> str:
        return f"{self}{other}"

    def __str__(self) -> str:
        return self.embed() + (RESET_SEQ if self.enabled else "")


for _name, _op in {
    **{name: fg(30 + number) for number, name in enumerate(_COLORS)},
    **{f"i{name}": fg(40 + number) for number, name in enumerate(_COLORS)},
    **{name: OP_SEQ % code for name, code in _STYLES.items()},
}.items():
    setattr(colored, _name, partialmethod(colored._styled, _op))  # noqa: SLF001
