"""`why` and the list of keys for a task whose calls have several keys, such as a tenant and a host."""

from __future__ import annotations

import json

import pytest

from celeriac import Celeriac, Limit
from celeriac.cli import main
from celeriac.cli.failure import EXIT_UNAVAILABLE
from celeriac.operations.waiting.key_totals import sum_by_key
from celeriac.testing import Sandbox
from support.deploy import url_of

pytestmark = pytest.mark.slow

EGRESS = Limit("egress", rate="6/m")
HOST = Limit("host", rate="6/m", by="host")
WIDE_HOST = Limit("wide host", rate="100/s", by="host")


@pytest.fixture
def app():
    with Celeriac("hooks", broker="memory://") as app:
        yield app


def define(app, name="deliver", **options):
    return app.task(name=name, shared=False, **options)(lambda tenant, host: None)


@pytest.mark.parametrize("run_s", [None, 1], ids=["as sent", "after a worker has sorted them"])
@pytest.mark.parametrize(
    ("options", "names"),
    [
        ({"fair_by": "tenant", "limits": [WIDE_HOST, EGRESS]}, "tenant"),
        ({"ordered_by": "tenant", "limits": [WIDE_HOST, EGRESS]}, "tenant"),
        ({"fair_by": "tenant", "then_by": "host", "limits": [EGRESS]}, "tenant"),
        ({"limits": [WIDE_HOST, Limit("plan", rate="6/m", by="tenant")]}, "host and tenant"),
    ],
)
def test_a_key_whose_calls_wait_by_another_is_not_said_to_have_none(app, options, names, run_s):
    deliver = define(app, **options)
    with Sandbox(app) as sandbox:
        assert app.operations.queues.why("host=h3") == []
        deliver.delay_many([("acme", f"h{number % 4}") for number in range(40)])
        if run_s:
            sandbox.advance(run_s)
        *_, reason = app.operations.queues.why("host=h3")

    assert reason.kind == "by_other_key"
    assert f"the calls of deliver wait by {names}," in reason.text


def test_the_answer_for_a_host_names_tenants_and_the_state_of_its_own_limit(app, capsys):
    deliver = define(app, fair_by="tenant", limits=[HOST, EGRESS])
    with Sandbox(app):
        deliver.delay("acme", "h3")
        (reason,) = app.operations.queues.why("host=h3")
        assert reason.text.endswith("such as tenant=acme. For this key, the limit 'host' is not used up")

        HOST.cooldown(30, host="h3")
        assert main(["why", "--key", "host=h3", "--json"], app=app) == 0
        (line,) = json.loads(capsys.readouterr().out)
        assert line["reason"].endswith("is in a cooldown that ends in 30 seconds.")


@pytest.mark.parametrize("is_hidden", [False, True])
def test_each_line_of_a_host_names_its_tenant_unless_that_is_hidden(app, is_hidden):
    app.conf.task_hidden_arguments = ["tenant"] if is_hidden else []
    deliver = define(app, fair_by="tenant", limits=[HOST])
    with Sandbox(app) as sandbox:
        deliver.delay_many([("acme", "h3")] * 20 + [("globex", "h3")] * 10)
        sandbox.advance(1)
        texts = [reason.text for reason in app.operations.queues.why("host=h3")]

    for text, tenant in zip(texts, ("acme", "globex"), strict=True):
        assert "its key" not in text
        assert (tenant in text) is not is_hidden
        assert ("calls with its tenant" if is_hidden else f"] with tenant={tenant} is held back") in text


def test_two_limits_that_are_used_up_are_told_apart(app):
    deliver = define(app, fair_by="tenant", limits=[HOST, EGRESS])
    with Sandbox(app) as sandbox:
        *_, last = [deliver.delay("acme", "h3") for _ in range(5)]
        sandbox.advance(1)
        HOST.cooldown(27, host="h3")

        assert "ends in 27 seconds, and also by the limit 'egress'" in app.operations.tasks.why(last.id).text


@pytest.mark.parametrize(("host", "is_named"), [("h3", True), ("other", False)])
def test_a_higher_weight_is_named_only_if_its_key_waits_for_the_same_limit(app, host, is_named):
    deliver = define(app, fair_by="tenant", limits=[HOST])
    with Sandbox(app) as sandbox:
        app.operations.queues.set_weight("tenant=globex", 3)
        deliver.delay_many([("globex", host)] * 10)
        *_, last = [deliver.delay("acme", "h3") for _ in range(10)]
        sandbox.advance(1)

        assert ("takes turns with has 3" in app.operations.tasks.why(last.id).text) is is_named


def split_tenant(app, sandbox):
    """Leave 9 calls of a tenant in the lane of its gate and 20 in its fair lane, and return the last one."""
    deliver = define(app, fair_by="tenant", limits=[WIDE_HOST, EGRESS])
    deliver.delay_many([("acme", f"h{number}") for number in range(10)])
    sandbox.advance(1)
    return [deliver.delay("acme", "h3") for _ in range(20)][-1]


def test_the_calls_that_have_left_the_fair_lane_of_a_call_are_counted_too(app):
    with Sandbox(app) as sandbox:
        text = app.operations.tasks.why(split_tenant(app, sandbox).id).text

    assert "19 calls are ahead of it in that line; other lines, for the limits of its task, have 9 earlier" in text


def test_a_lane_whose_first_call_was_just_claimed_is_summed_with_the_others_of_its_key(app):
    with Sandbox(app) as sandbox:
        split_tenant(app, sandbox)
        connections = app.operations.queues._connections
        longest, *others = connections.broker().lanes.largest_lanes("celery", 10)
        ((key, total),) = sum_by_key(connections, [longest._replace(first=None), *others])

    assert (key, total.waiting, total.first is None) == ("tenant=acme", 29, False)


def test_a_broker_without_lanes_refuses_a_key_without_a_traceback(request, tmp_path, capsys):
    with Celeriac("hooks", broker=url_of(request, "rabbit", tmp_path), set_as_current=False) as app:
        assert main(["why", "--key", "tenant=acme"], app=app) == EXIT_UNAVAILABLE

    assert "Nothing was examined: keys cannot be explained on the" in capsys.readouterr().err
