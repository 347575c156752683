"""Ordinary mistakes in the definition of an app get a message that names the fix, and what is right gets none."""

from __future__ import annotations

import asyncio
import base64
import dataclasses
import subprocess
import sys
import traceback
import warnings
from typing import Annotated
from unittest import mock

import pydantic
import pytest

from celeriac import Celeriac, durable
from celeriac.app.review import review_app
from celeriac.exceptions import ImproperlyConfigured, NoEffectWarning, OperationalError
from celeriac.schedules import crontab
from celeriac.testing import Sandbox
from support.memory_app import plain_environment

__all__ = ["plain_environment"]

URL = "redis://127.0.0.1:1"


@pytest.fixture
def app(tmp_path):
    with Celeriac("shop", broker=f"memory://{tmp_path.name}", set_as_current=False) as made:
        yield made


def echo(value=None):
    return value


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "variables", "cause"),
    [
        ({"broker": None}, {}, "broker=None"),
        ({"broker": ""}, {}, "was given as ''"),
        ({"config_source": {"broker_url": None}}, {}, "was given as None"),
        ({"config_source": {"CELERIAC_BROKER_URL": URL}, "namespace": "CELERY"}, {}, "CELERIAC_BROKER_URL is not read"),
        ({"config_source": {"BROKER_URL": URL}, "namespace": "CELERY"}, {}, "setting BROKER_URL is not read"),
        ({"config_source": {"CELERY_BROKER": URL}, "namespace": "CELERY"}, {}, "CELERY_BROKER is not read"),
        ({"config_source": {"CELERY_BROKER_URL": URL}}, {}, "namespace='CELERY'"),
        ({}, {"CELERY_BROKER_URL": ""}, "CELERY_BROKER_URL is empty"),
        ({}, {"BROKER_URL": URL}, "variable BROKER_URL is not read"),
        ({"url": URL}, {}, "the setting url is not read"),
        ({"main": URL}, {}, "pass the URL as broker="),
        ({}, {"CELERY_BROKER_URL": "\n"}, "CELERY_BROKER_URL is empty"),
        ({}, {}, None),
        ({}, {"BROKER_URL": "mqtt://host"}, None),
        ({}, {"KAFKA_BROKER_URL": "kafka://host", "BROKER": "Smith"}, None),
        ({"broker": "sqlite:///celeriac.db"}, {"BROKER_URL": URL}, None),
    ],
)
def test_a_send_is_refused_if_the_default_file_looks_like_a_slip(tmp_path, monkeypatch, arguments, variables, cause):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "celeriac.db").touch()
    for name, value in variables.items():
        monkeypatch.setenv(name, value)

    with Celeriac(set_as_current=False, **arguments) as app, warnings.catch_warnings():
        warnings.simplefilter("ignore", NoEffectWarning)  # of the same misspelled name
        if cause is None:
            app.send_task("echo")
        else:
            for _ in range(2):
                with pytest.raises(ImproperlyConfigured, match=f"{cause}.*set broker_url to sqlite:///celeriac.db$"):
                    app.send_task("echo")

        # Reading is not refused, so that tasks which are already in the file can be found.
        assert app.AsyncResult("unknown").state == "PENDING"
        assert list(review_app(app, app.tasks)) == []


def test_a_url_that_is_assigned_to_the_app_instead_of_its_settings_is_doubted():
    with Celeriac(set_as_current=False) as app:
        app.broker_url = URL
        assert "assign app.conf.broker_url" in app._celeriac.doubt_default_store().text


@pytest.mark.slow
@pytest.mark.parametrize("is_configured", [False, True])
def test_django_settings_that_the_app_does_not_read_are_reported(is_configured):
    pytest.importorskip("django")
    program = f"""
import django, django.conf, django.core.checks, celeriac, celeriac.app.review
django.conf.settings.configure(CELERY_TASK_TIME_LIMIT=5, INSTALLED_APPS=["celeriac.contrib.django"])
app = celeriac.Celeriac(broker={URL!r})
if {is_configured}:
    app.config_from_object("django.conf:settings", namespace="CELERY")
django.setup()
print([each.id for each in django.core.checks.run_checks()], *celeriac.app.review.review_app(app, {{}}))
"""
    said = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout
    assert ("celeriac.W002" in said) == ("have CELERY_TASK_TIME_LIMIT" in said) == (not is_configured)


def test_a_broker_of_none_leaves_the_configured_one():
    with Celeriac(broker=None, config_source={"broker_url": URL}, set_as_current=False) as app:
        assert (app.conf.broker_url, app._celeriac.doubt_default_store()) == (URL, None)


@pytest.mark.parametrize(("name", "fix"), [("on_after_configure", "use app.on_"), ("on_after_finalize", "connect it")])
def test_a_review_finds_a_receiver_that_was_connected_too_late(app, name, fix):
    def in_time(**_): ...
    def too_late(**_): ...

    getattr(app, name).connect(in_time)
    app.finalize()
    assert list(review_app(app, app.tasks)) == []
    getattr(app, name).connect(too_late)
    [remark] = review_app(app, app.tasks)
    assert f"too_late is never called, because it was connected after app.{name} was sent; {fix}" in remark.text


def entry(**fields):
    # Only a program for Celery can make a crontab that lacks its minute.
    with mock.patch("celeriac.schedules.is_tolerant", return_value=True):
        return {"beat_schedule": {"report": {"task": "shop.echo", "schedule": crontab(**fields)}}}


@pytest.mark.parametrize(
    ("options", "settings", "remark"),
    [
        ({"soft_time_limit": 20}, {"task_time_limit": 10}, "soft_time_limit (20 s) is above time_limit (10 s)"),
        ({"soft_time_limit": 5, "time_limit": 10}, {}, None),
        ({"time_limit": 120}, {"task_soft_time_limit": 50}, "after 50 s; give it a soft_time_limit too"),
        ({"time_limit": 120, "soft_time_limit": 110}, {"task_soft_time_limit": 50}, None),
        ({"time_limit": 120}, {"task_time_limit": 60}, None),
        ({}, {"task_soft_time_limit": 50, "task_time_limit": 60}, None),
        ({}, {"task_routes": {"shop.tasks.echo": "q"}}, "did you mean 'shop.echo'"),
        ({}, {"task_routes": {"shop.ecoh": "q"}}, "did you mean 'shop.echo'"),
        ({}, {"task_routes": {"shop.echo": "q", "billing.charge": "b", "mail.*": "m"}}, None),
        ({}, {"task_routes": {"shop.echo": {"queu": "q"}}}, "'queu' has no effect: did you mean 'queue'"),
        ({}, {"task_routes": {"shop.*": {"queue_name": "q"}}}, "did you mean 'queue'"),
        ({}, {"task_routes": {"shop.echo": {"rate_limit": "1/s"}}}, "is an option of the task"),
        ({}, {"task_routes": {"shop.echo": {"queue": "q", "priority": 3, "tenant": "a"}}}, None),
        ({}, {"task_annotations": {"shop.ecoh": {"rate_limit": "1/s"}}}, "did you mean 'shop.echo'"),
        ({}, {"task_annotations": {"shop.echo": {"rate_limit": "1/s"}, "*": {"max_retries": 1}}}, None),
        ({}, {"accept_content": ["json", "pickel"]}, "did you mean 'pickle'"),
        ({}, {"accept_content": ["application/json", "pickle", "yaml", "msgpack", "auth"]}, None),
        (
            {"retry_kwargs": {"max_retry": 1}},
            {},
            "in retry_kwargs, 'max_retry' has no effect: did you mean 'max_retries'",
        ),
        ({"retry_kwargs": {"max_retries": 1, "countdown": 2}}, {}, None),
        ({}, entry(hour=3), "runs every minute of its hour"),
        ({}, entry(hour=3, minute=0), None),
        ({}, entry(hour="9-17"), None),
        ({}, entry(hour="*/3"), "runs every minute of its hour"),
        ({}, entry(hour="22-2"), None),
        ({}, entry(hour=3, minute="0-59"), None),
        ({}, entry(hour=3, minute="*"), None),
        ({}, entry(), None),
        ({}, {"task_soft_time_limit": 20, "task_time_limit": 10}, "task_soft_time_limit (20 s) is above"),
        ({}, {"task_routes": {"shop.echo": "q", "billing.echo": "b"}}, None),
    ],
)
def test_a_review_finds_definitions_that_do_not_do_what_they_seem_to(app, options, settings, remark):
    app.conf.update(settings)
    task = app.task(name="shop.echo", **options)(echo)
    assert [remark in each.text for each in review_app(app, {task.name: task})] == ([True] if remark else [])


def test_a_call_that_does_not_fit_names_a_likely_mistake_with_bind(app):
    with pytest.raises(TypeError, match="gets `self` only with bind=True"):
        app.task(name="a")(lambda self, order: None).delay(1)
    with pytest.raises(TypeError, match=r"first parameter \(order\) gets the task"):
        app.task(name="b", bind=True)(lambda order: None).delay(1)
    with pytest.raises(TypeError, match=r"argument: 'order'$"):
        app.task(name="c", bind=True)(lambda job, order: None).delay()


def test_a_step_that_is_given_a_value_says_so(app):
    task = app.task(name="a", durable=True)(lambda: durable.step("charge", echo(5)))
    with Sandbox(app), pytest.raises(TypeError, match="probably called outside the step"):
        task.delay().get()


def test_a_send_to_a_broker_that_is_down_has_one_cause():
    with Celeriac(broker=URL, set_as_current=False) as app, pytest.raises(OperationalError, match="reached") as raised:
        app.send_task("echo")
    assert raised.value.__cause__ is None
    assert raised.value.__suppress_context__


def test_an_asynchronous_send_to_a_broker_that_is_down_has_one_cause():
    with Celeriac(broker=URL, set_as_current=False) as app, pytest.raises(OperationalError, match="reached") as raised:
        asyncio.run(app.asend_task("echo", retry=False))
    assert "".join(traceback.format_exception(raised.value)).count("Traceback") == 1


def test_the_error_of_the_last_retry_shows_no_argument_that_the_call_hides(app):
    @app.task(bind=True, max_retries=1)
    def charge(self, order, card):
        raise self.retry(countdown=1)

    with Sandbox(app):
        error = charge.apply_async((7,), {"card": "4111"}, kwargsrepr="{'card': '***'}").get(propagate=False)
    assert "args:(7,) kwargs:{'card': '***'}" in str(error)


class Item(pydantic.BaseModel):
    price: int


def test_the_pydantic_option_delivers_models_in_containers(app):
    @app.task(pydantic=True)
    def total(items: list[Item], by_name: dict[str, Item] | None = None):
        return sum(item.price for item in (*items, *(by_name or {}).values()))

    with Sandbox(app):
        assert total.delay([Item(price=3)], {"a": Item(price=4)}).get() == 7
        refused = total.delay([{"price": "much"}])
        refused.get(propagate=False)
        assert "0.price" in refused.traceback


@dataclasses.dataclass
class Parcel:
    grams: int


def test_the_pydantic_option_delivers_every_model_that_arrives_without_it(app):
    @app.task(pydantic=True)
    def show(one: Annotated[Item, "text"], parcel: Parcel, *more: Item, rest: list[Item] = None, **named: Item):  # noqa: RUF013
        return repr((one, parcel, more, rest, named))

    item = Item(price=3)
    with Sandbox(app):
        shown = show.delay(item, Parcel(5), item, rest=None, last=item).get()
    assert shown == repr((item, Parcel(5), (item,), None, {"last": item}))


def test_a_deleted_task_keeps_its_name_and_arguments(app):
    app.conf.result_extended = True
    sent = app.task(name="echo")(echo).delay(7)
    app.operations.queues.deleting("celery", [sent.id]).run()
    found = app.AsyncResult(sent.id)
    assert (found.state, found.name, list(found.args or ())) == ("REVOKED", "echo", [7])


def test_the_arguments_of_a_deleted_task_stay_encrypted(app):
    app.conf.update(result_extended=True, encryption_keys=[base64.urlsafe_b64encode(b"k" * 32).decode()])
    app.conf.accept_content = ["json", "encrypted"]
    sent = app.task(name="echo", serializer="encrypted")(echo).delay("card number")
    app.operations.queues.deleting("celery", [sent.id]).run()
    (record,) = app._celeriac.result_consumer.backend().read([sent.id])
    assert b"card number" not in record.payload
    assert list(app.AsyncResult(sent.id).args) == ["card number"]


def test_a_task_that_never_runs_keeps_its_name_and_arguments(app):
    app.conf.result_extended = True
    task = app.task(name="echo")(echo)
    with Sandbox(app) as sandbox:
        results = [task.apply_async((7,), countdown=2, expires=1), task.apply_async((8,), countdown=3)]
        results[1].revoke()
        sandbox.advance(5)
        found = [app.AsyncResult(result.id) for result in results]
        assert [(one.state, one.name, list(one.args)) for one in found] == [("REVOKED", "echo", [n]) for n in (7, 8)]
