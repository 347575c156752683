"""The items of a map and error callbacks keep the options of their task."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest

from support.apps.call_jobs import NEEDS_MESSAGE, make_app
from support.paths import APPS
from support.waiting import WAIT_S, eventually
from support.workers import Site

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def site(tmp_path_factory) -> Iterator[Site]:
    folder = tmp_path_factory.mktemp("calls")
    url = f"sqlite:///{folder}/celeriac.db"
    with closing(Site(folder, APPS / "call_jobs.py", url, client=make_app(url))) as site:
        site.start_worker("-c", "2", "-Q", "celery")
        yield site


@pytest.mark.parametrize("option", [*NEEDS_MESSAGE, "plain", "time_limit"])
def test_the_items_of_chunks_are_sent_only_if_an_option_needs_that(site, option):
    key = f"chunks-{option}"
    result = site.app.tasks[option].chunks([(key, number) for number in range(3)], 2).delay()
    assert result.get(timeout=WAIT_S) == [[0, 1], [2]]
    way = "sent" if option in NEEDS_MESSAGE else "in place"
    assert sorted(site.lines(key)) == [f"{number} {way}" for number in range(3)]


def test_ordered_items_keep_their_order_across_chunks(site):
    # The second chunk is the quicker one to expand.
    site.app.tasks["ordered_by"].chunks([("order", number) for number in range(41)], 40).delay().get(timeout=WAIT_S)
    assert site.lines("order") == [f"{number} sent" for number in range(41)]


@pytest.mark.parametrize("option", [*NEEDS_MESSAGE, "plain"])
def test_an_immutable_error_callback_is_sent(site, option):
    key = f"errback-{option}"
    site.app.tasks["fail"].s().on_error(site.app.tasks[option].si(key, 7)).delay()
    assert eventually(lambda: site.lines(key)) == ["7 sent"]


@pytest.mark.parametrize(("failing", "args"), [("fail", ()), ("invert", (0,))])
def test_a_callback_in_place_runs_on_the_loop_of_its_preload(site, failing, args):
    site.app.tasks[failing].s(*args).on_error(site.app.tasks["mark"].s(failing)).delay()
    assert eventually(lambda: site.lines(failing)) == ["True"]
