"""What a worker and a client read is what `accept_content` and `result_accept_content` list, in every process."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from celeriac import chain
from celeriac.exceptions import ContentDisallowed
from support.waiting import eventually
from support.workers import Site

pytestmark = pytest.mark.slow

PROGRAM = """
from celeriac import Celeriac

app = Celeriac("content_jobs", broker="sqlite:///celeriac.db", set_as_current=False)
app.conf.update({settings!r})


@app.task(name="t.add")
def add(x, y):
    return x + y


@app.task(name="t.fail", serializer={serializer!r})
def fail(error=None):
    raise ValueError("no", 7)


@app.task(bind=True, name="t.again")
def again(self, x):
    if self.request.retries == 0:
        raise self.retry(countdown=0)
    return [x, self.request.retries]
"""
ALL = ["json", "pickle", "yaml", "msgpack"]


def start_worker(site: Site, serializer: str = "json", **settings: Any) -> None:
    """Write an app with these settings, and start its worker."""
    (site.folder / "content_jobs.py").write_text(PROGRAM.format(settings=settings, serializer=serializer))
    site.start_worker("-c", "1")


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    site = Site(tmp_path, "content_jobs")
    yield site
    site.close()


def test_every_serializer_that_is_listed_works_from_call_to_result(site: Site) -> None:
    start_worker(site, "yaml", accept_content=ALL, result_serializer="msgpack")
    app = site.app
    app.conf.update(accept_content=ALL)
    for serializer in ALL:
        for compression in (None, "gzip", "bzip2"):
            sent = app.send_task("t.add", (2, 3), serializer=serializer, compression=compression)
            assert sent.get(timeout=10) == 5, (serializer, compression)
        assert app.send_task("t.again", ("x",), serializer=serializer).get(timeout=10) == ["x", 1], serializer
    add = app.signature("t.add")
    steps = chain(add.clone((1, 2), serializer="pickle"), add.clone((3,), serializer="yaml"), add.clone((4,)))
    assert steps.apply_async().get(timeout=10) == 10
    with pytest.raises(ValueError, match="no"):
        app.send_task("t.fail").get(timeout=10)


@pytest.mark.proof_variants("yaml|msgpack")
@pytest.mark.parametrize("serializer", ["pickle", "yaml", "msgpack"])
def test_results_are_read_by_the_list_of_results_which_need_not_be_that_of_messages(
    site: Site, serializer: str
) -> None:
    start_worker(site, result_serializer=serializer)
    sent = site.app.send_task("t.add", (2, 3))
    failed = site.app.send_task("t.fail")
    with pytest.raises(ContentDisallowed, match="accept_content"):
        sent.get(timeout=10)
    site.app.conf.result_accept_content = [serializer]
    assert sent.get(timeout=10) == 5
    with pytest.raises(ValueError, match="no") as caught:
        failed.get(timeout=10)
    assert caught.value.args == ("no", 7)


def test_a_list_of_content_types_is_as_good_as_one_of_names(site: Site) -> None:
    start_worker(site, accept_content=["application/json", "application/x-msgpack"])
    site.app.conf.update(accept_content=["application/json"])
    assert site.app.send_task("t.add", (2, 3), serializer="msgpack").get(timeout=10) == 5


def test_a_body_that_is_not_listed_runs_nothing_and_is_a_dead_letter(site: Site) -> None:
    """Whoever writes to the queue could run code otherwise."""
    start_worker(site)
    site.app.send_task("t.add", (Trap(site.folder / "sprung"), 3), serializer="pickle")
    letters = eventually(lambda: site.app._celeriac.producer.broker().admin.dead(None, 10))  # type: ignore[attr-defined]
    assert "pickle" in letters[0].reason
    assert "accept_content" in letters[0].reason
    assert not (site.folder / "sprung").exists()
    assert site.app.send_task("t.add", (2, 3)).get(timeout=10) == 5, "the worker goes on"


class Trap:
    """Leaves a file when it is unpickled."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def __reduce__(self) -> tuple[Any, ...]:
        return exec, (f"open({str(self.path)!r}, 'w').close()",)
