"""The array that an atomic task has returned, when a repeat reads it from the completion record."""

from __future__ import annotations

import pytest

from celeriac import Celeriac
from celeriac.exceptions import EncodeError
from celeriac.testing import Sandbox

pytestmark = pytest.mark.slow

np = pytest.importorskip("numpy")


def test_a_repeat_gives_an_array_only_to_a_step_that_asks_for_one(postgres_url):
    runs = []
    with Celeriac("arrays", broker=postgres_url, set_as_current=False) as app, Sandbox(app) as sandbox:

        @app.task(atomic=True)
        def embed():
            runs.append(1)
            return np.array([1.0, 2.0])

        @app.task
        def double(vector):
            return vector * 2

        @app.task
        def double_array(vector: np.ndarray):
            return vector * 2

        sandbox.crash_at("after_body", embed)
        with pytest.raises(EncodeError, match="annotate its parameter"):
            (embed.s() | double.s()).delay().get(timeout=1)

        sandbox.crash_at("after_body", embed)
        assert (embed.s() | double_array.s()).delay().get(timeout=1) == [2.0, 4.0]
    assert runs == [1, 1]
