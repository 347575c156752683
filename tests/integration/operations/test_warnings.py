"""Late queues and long runs, and their announcement to a real webhook and a real mail server."""

from __future__ import annotations

import base64
import gc
import threading
import time
from contextlib import closing
from datetime import timedelta

import pytest
from starlette.applications import Starlette
from starlette.routing import Mount

from celeriac.console import console_app
from celeriac.exceptions import ImproperlyConfigured
from celeriac.operations.monitoring.warning_monitor import WarningMonitor
from support.apps.shop_jobs import make_app
from support.console import serving, shop_on
from support.receivers import smtp_server, webhook_server
from support.waiting import WAIT_S, eventually

pytestmark = pytest.mark.slow

AT_ONCE_S = 1e-6


@pytest.fixture
def webhook():
    with webhook_server() as server:
        yield server


@pytest.fixture
def app(tmp_path, webhook):
    settings = {"warning_webhook_url": webhook.url, "warning_queue_age_s": AT_ONCE_S}
    with make_app(broker=f"sqlite:///{tmp_path}/q.db", worker_enable_remote_control=False, **settings) as made:
        made.conf.beat_schedule = {}
        yield made


def monitor_of(app) -> closing[WarningMonitor]:
    return closing(WarningMonitor(app, app._celeriac.make_broker))


def check(*monitors: WarningMonitor, times: int = 3) -> None:
    for _ in range(times):
        for monitor in monitors:
            monitor.check()


def warned(app, kind: str) -> list[str]:
    return [name for each in app.operations.health.warnings() if each.kind == kind for name in each.names]


@pytest.mark.never_rerun
@pytest.mark.parametrize("store", ["sqlite", "redis", "rabbit", pytest.param("postgres", marks=pytest.mark.proof)])
def test_a_worker_and_two_consoles_announce_a_late_queue_a_long_run_and_their_ends_once(
    store, request, tmp_path, webhook
):
    own_file = f"sqlite:///{tmp_path}/q.db"
    broker = own_file if store == "sqlite" else request.getfixturevalue(f"{store}_url")
    settings = {
        "backend": own_file if store == "rabbit" else broker,
        "warning_webhook_url": webhook.url,
        "warning_queue_age_s": 0.5,
        "warning_run_time_s": {"hold": 0.5},
        "warning_check_interval_s": 0.2,
    }
    with shop_on(tmp_path, broker, **settings) as (app, _):
        for _ in range(40):
            app.send_task("hold", (str(tmp_path / "go"),))
        eventually(lambda: webhook.told("late_queue") and webhook.told("long_run"), WAIT_S)
        with serving(console_app(app)), serving(console_app(app)):
            (tmp_path / "go").touch()
            eventually(lambda: webhook.told("late_queue")[1:] and webhook.told("long_run")[1:], WAIT_S)
    assert webhook.told("late_queue") == [("firing", ["celery"]), ("resolved", ["celery"])]
    assert webhook.told("long_run") == [("firing", ["hold"]), ("resolved", ["hold"])]


def test_a_run_is_long_beside_the_usual_time_of_its_task(tmp_path):
    with shop_on(tmp_path, f"sqlite:///{tmp_path}/q.db") as (app, _):
        app.conf.warning_run_min_s = 0
        app.send_task("hold", (str(tmp_path / "never"),))
        eventually(app.operations.workers.running, WAIT_S)
        assert warned(app, "long_run") == []
        for _ in range(20):
            app.send_task("hold", (str(tmp_path),))
        eventually(lambda: warned(app, "long_run") == ["hold"], WAIT_S)
        app.conf.warning_run_factor = 1e12
        assert warned(app, "long_run") == []


@pytest.mark.never_rerun
def test_a_queue_stays_without_a_consumer_when_the_worker_of_another_is_killed(tmp_path, postgres_url):
    with shop_on(tmp_path, postgres_url) as (app, worker):
        app.send_task("add", (1, 2), queue="unserved")
        eventually(lambda: app.operations.workers.records() and warned(app, "no_consumer") == ["unserved"], WAIT_S)
        worker.kill_all()
        assert warned(app, "no_consumer") == ["unserved"]


def test_the_console_announces_without_any_worker(app, webhook):
    app.conf.warning_check_interval_s = 0.05
    app.send_task("add", (1, 2))
    with serving(console_app(app)):
        eventually(lambda: webhook.told("late_queue"), WAIT_S)
    (body,) = (each for each in webhook.bodies if each["kind"] == "late_queue")
    assert body.keys() == {"id", "status", "kind", "names", "text", "app"}
    assert body["text"].startswith("[shop] Warning: Tasks wait too long in queues: celery (for ")


def test_a_mounted_console_announces_from_its_first_request_until_it_is_collected(app, webhook):
    def monitors() -> set[threading.Thread]:
        gc.collect()
        return {each for each in threading.enumerate() if each.name == "warnings"}

    others = monitors()
    app.conf.warning_check_interval_s = 0.05
    app.send_task("add", (1, 2))
    site = Starlette(routes=[Mount("/tasks", console_app(app))])
    with serving(site) as client:
        assert [client.get("/tasks/healthz").status_code for _ in range(2)] == [200, 200]
        eventually(lambda: webhook.told("late_queue"), WAIT_S)
        assert len(monitors() - others) == 1
    site.routes.clear()
    eventually(lambda: monitors() <= others, WAIT_S)


@pytest.mark.never_rerun
def test_a_successor_repeats_nothing_and_announces_further_names_and_the_end(app, webhook):
    app.send_task("add", (1, 2), queue="a")
    with monitor_of(app) as second:
        with monitor_of(app) as first:
            check(first, second)
        app.send_task("add", (1, 2), queue="b")
        check(second)
        app.operations.queues.pause("a")
        check(second)
        app.operations.queues.resume("a")
        check(second)
    assert webhook.told("late_queue") == [("firing", ["a"]), ("firing", ["b"]), ("resolved", ["a"]), ("firing", ["a"])]
    assert len({body["id"] for body in webhook.bodies}) == len(webhook.bodies)


@pytest.mark.never_rerun
def test_a_warning_that_comes_and_goes_between_checks_is_not_repeated(app, webhook):
    app.send_task("add", (1, 2))
    with monitor_of(app) as monitor:
        for checks_late, expected in ((1, []), (2, [("firing", ["celery"])])):
            for _ in range(3):
                app.operations.queues.resume("celery")
                check(monitor, times=checks_late)
                app.operations.queues.pause("celery")
                check(monitor, times=2)
            assert webhook.told("late_queue") == expected


@pytest.mark.never_rerun
@pytest.mark.parametrize("status", [302, 404, 503])
def test_a_refused_message_is_sent_again_with_its_id_and_holds_up_no_mail(app, webhook, status, caplog):
    webhook.status = status
    app.send_task("add", (1, 2))
    with smtp_server() as (port, inbox):
        app.conf.update(
            warning_mail_to=["ops@example.com"],
            error_mail_server=f"smtp://127.0.0.1:{port}?tls=off",
            warning_webhook_url=webhook.url.replace("://", "://ops:p%40ss@"),
        )
        with monitor_of(app) as monitor:
            check(monitor, times=4)
            webhook.status = 200
            check(monitor)
    assert len(inbox) == len(webhook.bodies)
    assert sum("[shop] Warning: Tasks wait too long" in mail["Subject"] for mail in inbox) == 1
    assert webhook.told("late_queue") == [("firing", ["celery"])]
    assert {headers["Idempotency-Key"] for headers in webhook.headers[:4]} == {webhook.bodies[0]["id"]}
    assert webhook.headers[0]["Authorization"] == f"Basic {base64.b64encode(b'ops:p@ss').decode()}"
    assert caplog.text.count(f"HTTP status {status}") == 1
    assert "s3cret" not in caplog.text + str(app.conf.table())


def test_a_broker_that_is_down_is_announced_and_ends_no_warning(app, webhook):
    app.conf.result_backend = app.conf.broker_url
    app.send_task("add", (1, 2))
    with monitor_of(app) as monitor:
        check(monitor)
    settings = {"backend": app.conf.broker_url, "warning_webhook_url": webhook.url}
    with make_app(broker="redis://127.0.0.1:1", **settings) as cut_off, monitor_of(cut_off) as monitor:
        check(monitor)
    assert [status for status, _ in webhook.told("not_checked")] == ["firing"]
    assert webhook.told("late_queue") == [("firing", ["celery"])]


@pytest.mark.parametrize(
    ("threshold", "late"),
    [
        (AT_ONCE_S, ["mail", "reports.daily", "reports.yearly"]),
        (timedelta(hours=1), []),
        (None, []),
        ({"mail": AT_ONCE_S}, ["mail"]),
        ({"*": AT_ONCE_S, "reports.*": None, "reports.daily": AT_ONCE_S}, ["mail", "reports.daily"]),
    ],
)
def test_a_queue_is_late_by_its_own_threshold_and_only_for_tasks_that_could_run(app, threshold, late):
    app.conf.warning_queue_age_s = threshold
    for queue in ("mail", "reports.daily", "reports.yearly", "paused"):
        app.send_task("add", (1, 2), queue=queue)
    app.send_task("add", (1, 2), queue="delayed", countdown=600)
    app.operations.queues.pause("paused")
    time.sleep(0.002)  # an id tells the millisecond
    assert sorted(warned(app, "late_queue")) == late


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("warning_queue_age_s", "5m"),
        ("warning_queue_age_s", 0),
        ("warning_queue_age_s", {"mail": -1}),
        ("warning_run_time_s", [60]),
        ("warning_run_factor", 0.5),
        ("warning_check_interval_s", 0),
        ("warning_mail_to", "ops@example.com"),
        ("warning_mail_to", ["ops"]),
        ("warning_webhook_url", "chat.example.com/s3cret"),
        ("warning_webhook_url", "https://chat.example.com:port/s3cret"),
    ],
)
def test_a_bad_setting_gets_an_error_that_names_it(app, name, value):
    def start() -> None:
        app.conf[name] = value
        console_app(app)

    with pytest.raises(ImproperlyConfigured, match=f"setting {name}: ") as raised:
        start()
    assert "s3cret" not in str(raised.value)


def test_status_tries_each_destination(app, webhook, capsys):
    assert app.start(["status", "--test-warning"]) == 0
    assert [body["kind"] for body in webhook.bodies] == ["test"]
    webhook.status = 404
    assert app.start(["status", "--test-warning"]) == 1
    assert "warning_webhook_url: HTTP status 404" in capsys.readouterr().err
    app.conf.warning_webhook_url = None
    assert app.start(["status", "--test-warning"]) == 1
    assert "Set warning_mail_to or warning_webhook_url" in capsys.readouterr().err
