"""A worker inside the process of a test."""

from __future__ import annotations

import gc
import os

import pytest

from celeriac import Celeriac
from celeriac.exceptions import NoEffectWarning
from celeriac.testing import start_worker
from support.waiting import eventually


@pytest.mark.proof
@pytest.mark.posix("counts descriptors")
@pytest.mark.skipif(not os.access("/dev/fd", os.R_OK), reason="needs /dev/fd")
def test_a_worker_that_has_ended_leaves_no_file_open():
    def files() -> int:
        gc.collect()
        return len(os.listdir("/dev/fd"))

    with Celeriac("files", broker="memory://files", set_as_current=False) as app:
        with start_worker(app):
            pass
        before = files()
        with start_worker(app):
            pass
        # A thread of it may still be about to close its own.
        eventually(lambda: files() <= before)


def test_a_pool_of_processes_is_reported_as_having_no_effect_on_a_store_in_memory():
    with (
        Celeriac("pool", broker="memory://pool", set_as_current=False) as app,
        pytest.warns(NoEffectWarning, match="pool='prefork' has no effect: this test worker uses threads"),
        start_worker(app, pool="prefork"),
    ):
        pass
