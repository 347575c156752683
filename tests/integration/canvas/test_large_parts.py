"""Chords whose header results go to the blob store."""

import shutil

import pytest
import redis

from celeriac import Celeriac, chord
from celeriac.exceptions import ChordError
from celeriac.testing.worker import start_worker
from support.waiting import limit_s

pytestmark = pytest.mark.slow

WAIT_S = limit_s(20)
PAGE_BYTES = 500_000


@pytest.fixture
def app(redis_url, tmp_path):
    with Celeriac("pages", broker=redis_url, backend=redis_url, set_as_current=False) as made:
        made.conf.update(task_blob_store=str(tmp_path / "blobs"), task_blob_bytes_min=10_000)
        made.task(name="render")(lambda letter, size: letter * size)
        made.task(name="join")(lambda pages: [page and f"{len(page)} {page[0]}" for page in pages])

        # The members of a header have no order, so this one runs again if the other has not stored its result yet.
        @made.task(name="clear", autoretry_for=(FileNotFoundError,), default_retry_delay=0.1, max_retries=None)
        def clear():
            shutil.rmtree(tmp_path / "blobs")

        with start_worker(made):
            yield made


def join(app, *header):
    return chord(header, app.signature("join"), app=app).delay().get(WAIT_S)


def test_large_header_results_stay_out_of_the_result_store(app, redis_url):
    with redis.Redis.from_url(redis_url) as server:
        before = server.info("stats")["total_net_input_bytes"]
        pages = [app.signature("render", args) for args in (("a", PAGE_BYTES), ("b", 3), ("a", PAGE_BYTES))]
        assert join(app, *pages) == [f"{PAGE_BYTES} a", "3 b", f"{PAGE_BYTES} a"]
        assert server.info("stats")["total_net_input_bytes"] - before < PAGE_BYTES


@pytest.mark.never_rerun
def test_a_header_result_that_the_blob_store_has_lost_fails_the_body(app):
    with pytest.raises(ChordError, match="cannot be found in the blob store"):
        join(app, app.signature("clear"), app.signature("render", ("a", PAGE_BYTES)))


def test_a_header_result_that_the_blob_store_refuses_is_kept_inline(app, tmp_path):
    (tmp_path / "blobs").touch()
    assert join(app, app.signature("render", ("a", PAGE_BYTES))) == [f"{PAGE_BYTES} a"]
