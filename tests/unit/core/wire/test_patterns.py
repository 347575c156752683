"""Patterns of strangers: matched if that ends soon, refused if it might not."""

from __future__ import annotations

import contextlib
import re
import time

import pytest
from hypothesis import given
from hypothesis import strategies as st

from celeriac._core.wire.patterns import matches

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
    ],
)
def test_ordinary_patterns_match_as_with_the_re_module(pattern):
    assert matches(pattern, NODE) == (re.match(pattern, NODE) is not None)


@pytest.mark.parametrize(
    "pattern",
    [
        ".*" * 60 + "!",
        "(.+)+!",
        "(.|.)*!",
        "(a|a)" * 100,
        "(a?){50}a{50}",
        "(?=(.+)+!)x",
        "((((a*)*)*)*)*b",
        "x?" * 100,
        "(?!(.*)*x)y",
        "(?:.?.?){1,40}!",
        "(x)?(?(1)(.+)+!|(.+)+!)",
    ],
)
def test_patterns_that_could_take_for_ever_are_refused(pattern):
    with pytest.raises(ValueError, match="too long"):
        matches(pattern, NODE)


@pytest.mark.parametrize("pattern", ["(", "*", "[", "(?P<a", "\\", "(" * 5000, "a{99999999999999999999}"])
def test_an_invalid_regular_expression_is_refused(pattern):
    with pytest.raises(ValueError, match="not a valid regular expression"):
        matches(pattern, NODE)


@given(st.text("ab.*+?|(){}23,!^$", max_size=40))
def test_any_pattern_is_matched_or_refused_quickly(pattern):
    began = time.process_time()
    with contextlib.suppress(ValueError):
        matches(pattern, "a" * 40)
    assert time.process_time() - began < 5
