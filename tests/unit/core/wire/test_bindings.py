"""Bindings of exchanges as Celery writes them down on Redis, and which keys they take."""

from __future__ import annotations

import json

import pytest

from celeriac._core.wire.bindings import StoredBinding, decode_binding, encode_binding, matches_topic
from support.paths import VECTORS

SEP = "\x06\x16"


def test_a_binding_is_written_as_celery_writes_it():
    keys = json.loads((VECTORS / "topic-exchange.redis.json").read_text())["redis_keys_after"]
    for name in ("db2:_kombu.binding.tasks", "db2:_kombu.binding_permanent.tasks"):
        assert set(keys[name]["value"]) == {
            encode_binding("celery", "celery", SEP, is_topic=True),
            encode_binding("orders.#", "orders", SEP, is_topic=True),
        }
    assert encode_binding("a-b.*.c_d+", "q", SEP, is_topic=True) == rf"a-b.*.c_d+{SEP}^a\-b\.[^\.]+\.c\_d\+${SEP}q"
    assert encode_binding("a.key", "plain", SEP) == f"a.key{SEP}{SEP}plain"


def test_a_binding_is_decoded_and_a_malformed_one_gives_none():
    assert decode_binding(encode_binding("a.#", "q", SEP, is_topic=True).encode(), SEP) == StoredBinding(
        "a.#", True, "q"
    )
    assert decode_binding(f"{SEP}{SEP}q".encode(), SEP) == StoredBinding("", False, "q")
    for other in (b"", b"q", f"a{SEP}b".encode(), f"a{SEP}{SEP}".encode(), f"a{SEP}b{SEP}c{SEP}d".encode()):
        assert decode_binding(other, SEP) is None


@pytest.mark.parametrize(
    ("pattern", "taken", "left"),
    [
        ("a.b", ["a.b"], ["a", "a.b.c", "a.c", ""]),
        ("a.*", ["a.b", "a.#"], ["a", "a.b.c", "b.a"]),
        ("a.#", ["a", "a.b", "a.b.c"], ["b", "b.a", ""]),
        ("#.b", ["b", "a.b", "a.a.b"], ["a", "b.a"]),
        ("#", ["", "a", "a.b"], []),
        ("*.#.c", ["a.c", "a.b.c", "a.b.b.c"], ["c", "a.b"]),
        ("#.a.#.a.#", ["a.a", "b.a.b.a.b"], ["a", "b.a.b"]),
    ],
)
def test_a_star_is_one_word_and_a_hash_any_number_of_them(pattern, taken, left):
    assert [key for key in (*taken, *left) if matches_topic(pattern, key)] == taken


def test_a_pattern_with_very_many_possible_matches_is_evaluated():
    assert not matches_topic("#.a." * 2000 + "b", "a." * 120 + "c")
