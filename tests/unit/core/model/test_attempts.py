"""The run history of a message, and how it is logged."""

from __future__ import annotations

import pytest

from celeriac import Celeriac
from celeriac._core.model.marks.attempts import Cause, after, attempt_of, cause_of
from celeriac._core.model.message import Delivery, Message, Receipt, history_of
from celeriac.testing import Sandbox


@pytest.mark.parametrize("cause", [each for each in Cause if each])
def test_a_history_keeps_the_count_and_the_last_cause(cause):
    history = after(after(after(0, Cause.SHUTDOWN), cause), Cause.NONE)
    assert (attempt_of(history), cause_of(history)) == (3, cause)


def test_without_a_history_every_earlier_delivery_counts():
    history = history_of(Delivery(Message("i", "t", "q", b"{}", b""), Receipt(1, 3), redelivered=True))
    assert (attempt_of(history), cause_of(history)) == (3, Cause.REDELIVERED)


@pytest.mark.parametrize(
    ("point", "told"),
    [
        ("after_body", "is starting again (attempt 2): the process that ran it died"),
        ("before_commit", "may have run before (attempt 2): its previous worker was lost while it held the message"),
    ],
)
def test_a_repeat_on_the_memory_broker_is_logged_and_counted(point, told, caplog):
    app = Celeriac("history", set_as_current=False)

    @app.task(bind=True, name="pay")
    def pay(self):
        return self.request.attempt

    assert pay() == pay.apply().get() == 1
    with Sandbox(app) as sandbox:
        sandbox.crash_at(point, pay)
        result = pay.delay()
        assert result.get(timeout=60) == 2
    (record,) = [each for each in caplog.records if getattr(each, "action", "") == "task.repeated"]
    assert (record.levelname, record.getMessage()) == ("WARNING", f"Task pay[{result.id}] {told}")
