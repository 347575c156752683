"""Generated mutations of valid messages, for testing that a worker survives what it cannot read.

Tests use these instead of hand-written lists, so that the repository holds no input known to harm other software.
"""

from __future__ import annotations

import json
from typing import Any, TypeVar

from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st

from celeriac._core.wire.envelope import decode_envelope
from celeriac._core.wire.headers import UNREADABLE

T = TypeVar("T")

_words = st.text("abc", max_size=3)
_scalars = st.none() | st.booleans() | st.integers(-2, 1000) | _words
values = _scalars | st.lists(_scalars, max_size=3) | st.dictionaries(_words, _scalars, max_size=2)
"""Small JSON values."""


@st.composite
def mutated(draw: st.DrawFn, valid: Any) -> Any:
    """Return a copy of a JSON value in which one part is removed or replaced."""
    if not valid or not isinstance(valid, (dict, list)):
        return draw(values)
    copy = valid.copy()
    key = draw(st.sampled_from([*copy] if isinstance(copy, dict) else range(len(copy))))
    change = draw(st.sampled_from(["descend", "replace", "remove"]))
    if change == "remove":
        del copy[key]
    else:
        copy[key] = draw(values if change == "replace" else mutated(copy[key]))
    return copy


def mutated_json(valid: bytes) -> st.SearchStrategy[bytes]:
    """Return a strategy for JSON text with one part changed, or with one byte removed."""
    changed = mutated(json.loads(valid)).map(lambda value: json.dumps(value).encode())
    return changed | st.integers(0, len(valid) - 1).map(lambda at: valid[:at] + valid[at + 1 :])


def examples(strategy: st.SearchStrategy[T], count: int) -> list[T]:
    """Return up to `count` examples, the same ones on every run."""
    samples: list[T] = []

    @settings(derandomize=True, max_examples=count, phases=[Phase.generate], suppress_health_check=[*HealthCheck])
    @given(strategy)
    def collect(example: T) -> None:
        samples.append(example)

    collect()
    return samples


def unreadable_envelope(valid: bytes) -> bytes:
    """Return a mutation of a Redis envelope that cannot be read."""
    mutations = examples(mutated_json(valid), 50)
    return next(raw for raw in mutations if decode_envelope(raw, "q").message.content_type == UNREADABLE)
