"""The live objects of the shim answer as those of Celery 5.7 do, except as `comparison/excuses.txt` says."""

import pytest

from shim.comparison.differences import compare
from shim.comparison.excuses import EXCUSES, find_faults, parse_excuses
from shim.comparison.runs import observe_both
from support.paths import celery_python

pytestmark = [
    pytest.mark.slow,
    pytest.mark.not_macos("the probe forks, and so must the children of its worker"),
]

SAMPLE_FACTS = {
    ("call", "module:celery.utils.text.truncate"),
    ("has", "import:celery.result.states"),
    ("value", "app.backend.expires"),
    ("patch", "app.send_task"),
    ("protocol", "signature pickle"),
    ("value", "setting[task_default_queue]"),
    ("keys", "command worker[options]"),
    ("heard", "delay"),
    ("value", "eager.request.retries"),
    ("value", "worker.request.id"),
    ("has", "consumer.pool"),
    ("keys", "signal worker_shutdown"),
    ("value", "stored FAILURE[status]"),
    ("value", "reply active[0][id]"),
}
"""One fact from each part of the probe. A part that records nothing would find no difference either."""


def test_each_difference_from_celery_has_an_excuse_and_each_excuse_a_difference(tmp_path, redis_url):
    python = celery_python() or pytest.skip("real Celery is not installed; run `make peers`")

    theirs, ours = observe_both(python, tmp_path, redis_url)
    assert SAMPLE_FACTS - theirs.keys() == set()
    assert SAMPLE_FACTS - ours.keys() == set()

    faults = find_faults(compare(theirs, ours), parse_excuses(EXCUSES.read_text()))
    assert not faults, "\n".join(["see tests/README.md, or run `make compare-objects`", *faults])
