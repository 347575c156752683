"""Detection of misspelled transport options. Other unknown options usually belong to other libraries and are ignored."""

from __future__ import annotations

import difflib
from collections.abc import Collection, Iterable

from celeriac.stores.faults import StoreMisconfigured


def reject_misspelled_options(options: Iterable[object], known: Collection[str], transport: str) -> None:
    """Raise StoreMisconfigured for an unknown option whose name is close to a known one."""
    for name in options:
        if name in known:
            continue
        close = difflib.get_close_matches(str(name), known, n=1, cutoff=0.85)
        if close:
            raise StoreMisconfigured(f"{name} is not an option of the {transport} transport; did you mean {close[0]}?")
