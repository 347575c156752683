"""Patterns of strangers: matched if that ends soon, refused if it does not."""

from __future__ import annotations

import contextlib
import re
import time

import pytest
from hypothesis import given
from hypothesis import strategies as st

from celeriac._core.wire.patterns import matches

pytestmark = pytest.mark.cpython("only CPython installs regex")

NODE = "celery@ip-10-0-0-1.eu-central-1.compute.internal"


@pytest.mark.parametrize(
    "pattern",
    [
        "",
        ".*",
        "celery@.*",
        r"^\w+@ip(-\d+){2}\.",
        "(foo|celery)@.+internal$",
        "(?i)CELERY@",
        r"[a-z]+@\S+",
        "(?:celery)?@?",
        r"(web|celery)@\w{8}-\w{4}-\w{4}-\w{4}-\w{12}",
        r"celery@(\w{8})-(\w{4})-(\w{4})-(\w{4})-(\w{12})",
        r"\{name\}",
        r"celery@[^{]+",
    ],
)
def test_ordinary_patterns_match_as_with_the_re_module(pattern):
    assert matches(pattern, NODE) == (re.match(pattern, NODE) is not None)


def test_a_match_that_exceeds_the_timeout_is_refused(monkeypatch):
    monkeypatch.setattr("celeriac._core.wire.patterns.TIMEOUT_S", 0)
    with pytest.raises(ValueError, match="too long to match"):
        matches("celery@.*", NODE)


@pytest.mark.parametrize("pattern", ["a{30}", "a{30,}", "(a{3}){3}", "(a{8}b)+"])
def test_a_pattern_that_expands_beyond_the_limit_is_refused(monkeypatch, pattern):
    monkeypatch.setattr("celeriac._core.wire.patterns.EXPANDED_CHARS_MAX", 100)
    assert matches("a{3}b{3}", "aaabbb")
    with pytest.raises(ValueError, match="too long to compile"):
        matches(pattern, NODE)


def test_a_count_that_the_limit_cannot_read_is_refused():
    with pytest.raises(ValueError, match="plain count"):
        matches("(?x)a{ 2}", NODE)


@pytest.mark.parametrize("pattern", ["(", "*", "[", "(?P<a", "\\", "(" * 5000, "a{99999999999999999999}"])
def test_an_invalid_regular_expression_is_refused(pattern):
    with pytest.raises(ValueError, match="not a valid regular expression"):
        matches(pattern, NODE)


@pytest.mark.slow
@given(st.text("ab.*+?|(){}23,!^$", max_size=40))
def test_any_pattern_is_matched_or_refused_quickly(pattern):
    began = time.process_time()
    with contextlib.suppress(ValueError):
        matches(pattern, "a" * 40)
    assert time.process_time() - began < 5
