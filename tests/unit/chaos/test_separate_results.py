"""The audit log of a chaos test on a broker that stores no results."""

from contextlib import closing

from celeriac import Celeriac
from celeriac._core.model.message import Record
from celeriac_conformance.chaos.separate_results import SeparateResultsLog, results_url

URL = "gcpubsub://projects/shop"


def test_a_task_that_ran_twice_counts_as_one_completed_task(tmp_path):
    app = Celeriac(broker=URL, backend=results_url(URL, str(tmp_path)), set_as_current=False)
    with (
        closing(SeparateResultsLog(URL, str(tmp_path), "chaos-", 7)) as log,
        closing(app._celeriac.make_backend()) as backend,
    ):
        log.open()
        backend.open()
        for task_id in ("chaos-a", "chaos-a", "chaos-b"):
            backend.write([Record(task_id, "SUCCESS", b"1", 60.0, "")])
        assert (len(log.records()), log.completed()) == (3, 2)
