"""A worker refuses a Redis that is known to lose work, unless that would stop a deployment that runs."""

from __future__ import annotations

import os
import signal
from contextlib import ExitStack, closing

import pytest
import redis

from celeriac import Celeriac
from celeriac._core.monitoring import loss_risks
from celeriac.cli import main
from celeriac.worker.node.startup import make_loss_risks
from support.doctor import doctor, messages, write
from support.waiting import WAIT_S, eventually
from support.workers import Worker

pytestmark = pytest.mark.slow

MISCONFIGURED = 78
ALL_KEYS = {"maxmemory": "100mb", "maxmemory-policy": "allkeys-lru"}
VOLATILE = {"maxmemory": "100mb", "maxmemory-policy": "volatile-lru"}
NO_LOG = {"appendonly": "no"}

APP = """
from celeriac import Celeriac

app = Celeriac("shop", broker={url!r})
app.task(name="fulfil", durable={is_durable})(lambda: None)
"""


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def make_app(stack, tmp_path):
    def make(*, is_durable=False, options=None, **settings):
        app = stack.enter_context(Celeriac("shop", set_as_current=False))
        app.conf.update({"broker_url": f"sqlite:///{tmp_path}/queue.db", **settings})
        app.task(name="fulfil", durable=is_durable, shared=False, **options or {})(lambda: None)
        return app

    return make


@pytest.fixture
def start(stack, tmp_path):
    def start(url, *options, is_durable=False, more="", **variables):
        write(tmp_path, shop=APP.format(url=url, is_durable=is_durable) + more)
        worker = Worker(tmp_path, "-c", "1", "-Q", "celery", *options, app="shop", environment=variables)
        stack.callback(worker.kill_all)
        return worker

    return start


def risks_of(app, stack):
    broker = stack.enter_context(closing(app._celeriac.make_broker()))
    broker.open()
    return make_loss_risks(app, broker, {"fulfil": app.tasks["fulfil"]})


def refusals(app):
    """Check the stores as a starting worker does, and return why it refuses them."""
    with ExitStack() as stack:
        risks = risks_of(app, stack)
        refused = [risk.text for risk in risks.find() if risk.is_refused]
        if not refused:
            stack.enter_context(risks.recording())
        return refused


def configure(server, settings):
    with server.client() as client:
        for name, value in settings.items():
            client.config_set(name, value)


@pytest.mark.parametrize("role", ["broker_url", "result_backend", "state_backend"])
@pytest.mark.parametrize(
    ("settings", "for_tasks", "for_durable"),
    [
        ({}, "", ""),
        ({"maxmemory": "100mb"}, "", ""),
        ({"maxmemory-policy": "allkeys-lru"}, "", ""),
        (ALL_KEYS, "maxmemory-policy noeviction", "maxmemory-policy noeviction"),
        (VOLATILE, "", "maxmemory-policy noeviction"),
        (NO_LOG, "", "appendonly yes"),
    ],
)
def test_each_risk_is_refused_for_the_apps_that_it_harms(make_redis, make_app, role, settings, for_tasks, for_durable):
    url = make_redis(settings).url()
    # The acceptance for ordinary tasks, which comes first, does not cover durable ones.
    for is_durable, fix in ((False, "" if role == "result_backend" else for_tasks), (True, for_durable)):
        refused = refusals(make_app(is_durable=is_durable, **{role: url}))
        assert [fix in text and "accept_loss" in text for text in refused] == ([True] if fix else [])


def test_a_redis_that_has_only_results_is_not_refused(make_redis, make_app):
    assert not refusals(make_app(result_backend=make_redis(ALL_KEYS).url(), state_backend="disabled"))


NIGHTLY = {"nightly": {"task": "fulfil", "schedule": 60}}


def test_a_result_store_that_evicts_is_refused_only_for_a_feature_that_keeps_state(make_redis, make_app):
    url = make_redis(ALL_KEYS).url()
    for plain in (
        {},
        {"options": {"rate_limit": "1/s"}},
        {"beat_schedule": NIGHTLY, "beat_scheduler": "own:Scheduler"},
    ):
        assert not refusals(make_app(result_backend=url, **plain))

    # Those workers have not accepted the server.
    options = ({"max_concurrency": 1}, {"unique_for": 60}, {"debounce": 5})
    for stateful in ({"state_backend": url}, {"beat_schedule": NIGHTLY}, *({"options": each} for each in options)):
        (text,) = refusals(make_app(result_backend=url, **stateful))
        assert "deletes the state of tasks" in text


def test_a_user_without_config_is_referred_to_the_administrator(make_redis, make_app):
    users = {"shop": "on >secret ~* &* +@all -config", "admin": "on >secret ~* &* +@all"}
    server = make_redis(NO_LOG, users=users)
    app = make_app(is_durable=True, broker_url=f"redis://shop:secret@127.0.0.1:{server.port}")
    (text,) = refusals(app)
    assert "have the server's administrator run CONFIG SET appendonly yes" in text

    with redis.Redis("127.0.0.1", server.port, username="admin", password="secret") as administrator:
        administrator.config_set("appendonly", "yes")
    assert not refusals(app)


def test_the_option_accepts_the_risk_in_the_place_that_the_error_names(make_redis, make_app):
    server = make_redis(ALL_KEYS | NO_LOG)
    url, other_database = server.url(0), server.url(1)
    accept = {"accept_loss": True}
    for stores, place, accepting in (
        ({"broker_url": url}, "broker_transport_options", accept),
        ({"broker_url": url, "result_backend": other_database}, "broker_transport_options", accept),
        ({"broker_url": url, "state_backend": other_database}, "broker_transport_options", accept),
        ({"result_backend": url}, "result_backend_transport_options", accept),
        ({"state_backend": url}, "state_backend", f"{url}?accept_loss=true"),
    ):
        # A worker with the option records nothing, so each round is refused anew.
        eviction, persistence = refusals(make_app(is_durable=True, **stores))
        assert eviction.endswith(place)
        assert persistence.endswith(place)
        assert not refusals(make_app(is_durable=True, **stores | {place: accepting}))


def test_a_replica_stands_for_the_append_only_file_also_while_it_is_away(make_redis, make_app):
    primary = make_redis(NO_LOG | {"repl-diskless-sync-delay": "0"})
    replica = make_redis(NO_LOG | {"replicaof": f"127.0.0.1 {primary.port}"})
    with primary.client() as client:
        eventually(lambda: client.info()["connected_slaves"] == 1)
        assert not refusals(make_app(is_durable=True, broker_url=primary.url(0)))
        replica.kill()
        eventually(lambda: client.info()["connected_slaves"] == 0)
    assert not refusals(make_app(is_durable=True, broker_url=primary.url(1)))


@pytest.mark.parametrize(
    ("settings", "rules", "is_refused"),
    [
        (ALL_KEYS | NO_LOG, "-info", False),
        (NO_LOG | {"rename-command": 'CONFIG ""'}, "", False),
        (ALL_KEYS | {"rename-command": 'CONFIG ""'}, "", True),
        (NO_LOG, "-config", True),
    ],
)
def test_only_what_a_server_reveals_is_refused(make_redis, make_app, settings, rules, is_refused):
    server = make_redis(settings, users={"shop": f"on >secret ~* &* +@all {rules}"})
    assert bool(refusals(make_app(is_durable=True, broker_url=server.url()))) == is_refused


def test_a_state_store_that_is_down_is_neither_refused_nor_accepted(make_redis, make_app, stack):
    server = make_redis(ALL_KEYS)
    server.kill()
    app = make_app(state_backend=server.url())
    risks = risks_of(app, stack)
    assert not risks.find()
    server.start()
    with risks.recording():
        assert refusals(app)


@pytest.mark.parametrize("role", ["broker_url", "state_backend"])
def test_a_running_worker_restores_an_acceptance_that_the_server_has_lost(make_redis, make_app, monkeypatch, role):
    monkeypatch.setattr(loss_risks, "RESTORE_EACH_S", 0.05)
    server = make_redis()
    app = make_app(is_durable=True, **{role: server.url()})
    with ExitStack() as stack, server.client() as client:
        risks = risks_of(app, stack)
        assert not risks.find()
        stack.enter_context(risks.recording())
        configure(server, ALL_KEYS | NO_LOG)
        client.flushall()
        client.script_flush()
        eventually(lambda: not refusals(app))


def test_an_acceptance_outlasts_the_eviction_of_all_keys_and_covers_only_its_database(make_redis, make_app):
    server = make_redis()
    app = make_app(is_durable=True, broker_url=server.url(1))
    assert not refusals(app)

    with server.client() as client:
        configure(server, ALL_KEYS | {"maxmemory": "1"})
        eventually(lambda: not client.info("keyspace"))
        configure(server, ALL_KEYS)
    assert not refusals(app)
    assert refusals(make_app(broker_url=server.url(2)))


def test_an_acceptance_is_not_moved_to_another_server(make_redis, make_app):
    old, new = make_redis().url(), make_redis(ALL_KEYS).url()
    app = make_app(broker_url=old)
    assert not refusals(app)
    assert main(["migrate", old, new], app=app) == 0
    assert refusals(make_app(broker_url=new))


def test_a_worker_and_doctor_refuse_a_new_server_and_only_warn_of_one_that_was_accepted(make_redis, start, tmp_path):
    server = make_redis(ALL_KEYS)
    refused = start(server.url())
    assert refused.process.wait(WAIT_S) == MISCONFIGURED
    level, _, text = messages(doctor(tmp_path, "-A shop doctor --json -t 0", 1), "server").partition(": ")
    assert level == "error"
    assert text in refused.output()

    configure(server, {"maxmemory-policy": "noeviction"})
    assert start(server.url()).ready().stop() == 0
    configure(server, ALL_KEYS)
    assert start(server.url()).ready().output().count(text) == 1
    assert messages(doctor(tmp_path, "-A shop doctor --json -t 0"), "server") == f"warning: {text}"


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_a_reload_and_a_new_node_refuse_nothing(make_redis, start, method):
    server = make_redis()
    worker = start(server.url(), is_durable=True, more=f"app.conf.worker_pool_start_method = {method!r}").ready()
    configure(server, NO_LOG)

    def restart(pid, signum):
        with server.client() as client:
            client.flushall()
            warned = worker.output().count("neither an append-only file")
            os.kill(pid, signum)
            eventually(lambda: client.keys("*accepted:durable"), WAIT_S)
        assert worker.output().count("neither an append-only file") == warned + 1

    restart(worker.process.pid, signal.SIGHUP)
    eventually(lambda: worker.output().count(" ready.") == 2, WAIT_S)
    restart(worker.node, signal.SIGKILL)


def test_a_database_that_is_a_django_cache_is_refused_at_every_start(redis_url, start, tmp_path):
    def start_with_cache(location, **keywords):
        cache = {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": location}
        write(tmp_path, settings=f"SECRET_KEY = 'x'\nCACHES = {{'default': {cache}}}")
        return start(redis_url, **keywords, **django)

    django = {"DJANGO_SETTINGS_MODULE": "settings", "PYTHONDONTWRITEBYTECODE": "1"}
    assert start_with_cache(f"{redis_url[:-1]}1").ready().stop() == 0

    refused = start_with_cache(redis_url.replace("127.0.0.1", "localhost"))
    assert refused.process.wait(WAIT_S) == MISCONFIGURED
    level, _, text = messages(doctor(tmp_path, "-A shop doctor --json -t 0", 1, **django), "server").partition(": ")
    assert level == "error"
    assert "give CACHES['default'] another database number" in text
    assert text in refused.output()

    accepting = start_with_cache(redis_url, more="app.conf.broker_transport_options = {'accept_loss': True}")
    assert "accept_loss" not in accepting.ready().output()


ONE_VARIABLE = """
import os
SECRET_KEY = "x"
CACHES = {"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": os.environ["CACHE_URL"]}}
"""


def test_the_advice_for_one_variable_that_names_cache_and_broker_keeps_the_waiting_tasks(
    redis_url, make_app, start, tmp_path
):
    write(tmp_path, settings=ONE_VARIABLE)
    site = {"more": "import os; app.conf.broker_url = os.environ['CACHE_URL']", "DJANGO_SETTINGS_MODULE": "settings"}
    waiting = make_app(broker_url=redis_url).tasks["fulfil"].delay()

    refused = start("memory://", CACHE_URL=redis_url, **site)
    assert refused.process.wait(WAIT_S) == MISCONFIGURED
    assert "Keep broker_url (the environment variable CELERY_BROKER_URL) on this database" in refused.output()
    assert "result_backend (CELERY_RESULT_BACKEND)" in refused.output()

    start("memory://", CACHE_URL=f"{redis_url[:-1]}1", CELERY_BROKER_URL=redis_url, **site)
    eventually(waiting.successful, WAIT_S)


def test_results_in_the_database_of_a_django_cache_cause_a_warning(make_redis, start, tmp_path):
    write(tmp_path, settings=ONE_VARIABLE)
    cache = make_redis(ALL_KEYS).url()
    site = {"more": f"app.conf.result_backend = {cache!r}", "DJANGO_SETTINGS_MODULE": "settings", "CACHE_URL": cache}
    output = start(f"sqlite:///{tmp_path}/queue.db", **site).ready().output()
    assert "cache.clear() deletes results" in output
    assert "evicts results" in output
