from pathlib import Path

import pytest
from flask import Flask, current_app, g

from celeriac import Celeriac, group
from celeriac._state import use_as_current
from celeriac.contrib.flask import init_app
from celeriac.exceptions import ImproperlyConfigured
from celeriac.operations import WorkflowFilter
from support.projects import SampleProject

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with SampleProject(Path(__file__).parent / "projects/flask", tmp_path_factory.mktemp("flask")) as site:
        site.app.conf.task_default_queue = "shop"
        site.start_worker("shop")
        site.serve_wsgi("shop:web")
        yield site


@pytest.fixture
def app():
    with use_as_current(None), Celeriac("shop", broker="memory://") as app:
        yield app


def test_a_task_from_a_view_runs_in_an_application_context_of_its_own(site):
    assert site.value(site.post("/price/250")["id"]) == ["2.50 EUR", None, False]
    assert site.value(site.post("/price/100")["id"]) == ["1.00 EUR", None, False]


def test_concurrent_coroutine_tasks_do_not_share_a_context(site):
    sent = group(site.app.signature("shop.fetch", (cents,)) for cents in range(5)).delay()
    assert [site.value(result.id) for result in sent.results] == [0, 1, 2, 3, 4]


def test_a_child_inherits_no_pooled_connection_but_keeps_a_database_in_memory(site):
    assert site.call("shop.owns_connection") == [True, ["prices"]]


def test_a_retry_has_a_context(site):
    assert site.call("shop.flaky") == "EUR"


def test_the_body_of_a_durable_task_has_a_context_in_a_worker_and_in_the_doctors_replay(site):
    results = [site.app.send_task(name) for name in ("shop.quote", "shop.async_quote")]
    site.wait_for(lambda: len(site.app.operations.workflows.list(WorkflowFilter(awaits="accepted")).workflows) == 2)

    assert "replayed 2 journals" in site.run("-m", "celeriac", "-A", "shop:celery_app", "doctor", "--replay")

    for result in results:
        result.notify("accepted", "yes")
        assert site.value(result.id) == ["EUR", "yes"]


def test_the_teardown_gets_the_error_and_an_error_callback_has_a_context(site):
    assert isinstance(site.call("shop.fail", link_error=site.app.signature("shop.on_error")), ValueError)
    assert site.call("shop.report") == [["shop: out of stock"], ["ValueError('out of stock')"]]


def test_an_existing_app_is_configured_from_both_kinds_of_keys(app):
    web = Flask("shop")
    web.config.update(CELERY_TASK_DEFAULT_QUEUE="a", CELERY_RESULT_EXPIRES=60, CELERY={"task_default_queue": "b"})
    assert init_app(web, app) is app is web.extensions["celery"]
    assert (app.conf.task_default_queue, app.conf.result_expires, app.conf.broker_url) == ("b", 60, "memory://")


def test_a_plain_call_uses_the_callers_context_and_an_eager_run_gets_a_new_one(app):
    @app.task
    def user():
        return [current_app.name, g.get("user")]

    web = Flask("shop")
    init_app(web, app)
    assert user() == ["shop", None]
    with web.app_context():
        g.user = "ann"
        assert user() == ["shop", "ann"]
        assert user.apply().get() == ["shop", None]
    with pytest.raises(ImproperlyConfigured, match=r"Call delay\(\) after your commit"):
        user.delay_on_commit()


@pytest.mark.parametrize(("section", "message"), [({"broker_ur": "x"}, "did you mean broker_url"), ("x", "mapping")])
def test_a_wrong_configuration_is_refused(app, section, message):
    web = Flask("shop")
    web.config["CELERY"] = section
    with pytest.raises(ImproperlyConfigured, match=message):
        init_app(web, app)
