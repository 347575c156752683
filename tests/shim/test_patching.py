"""Programs copy Celery's objects, patch them and pass them its rarer arguments. Celery 5.7 is the control."""

import textwrap
from concurrent.futures import ThreadPoolExecutor

import pytest

from shim.conftest import PROJECTS, PYTHON, Project
from support.paths import celery_python

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(celery_python() is None, reason="real Celery is not installed; run `make peers`"),
]

PRELUDE = """
import datetime, re
from unittest import mock
from celery import Celery

app = Celery("shop", broker="memory://", backend="cache+memory://")
offline = Celery("offline", broker="redis://127.0.0.1:1", backend="cache+memory://", set_as_current=False)

@app.task(bind=True, name="add")
def add(self, a=1, b=1):
    return a + b
"""


@pytest.fixture
def run(tmp_path):
    """Returns a function that runs a program with one library, and returns the lines that it prints."""

    def run_with(python, program):
        project = Project(PROJECTS / "copied", tmp_path / python.parents[1].name, python=python)
        del project.environment["CELERY_BROKER_URL"], project.environment["CELERY_RESULT_BACKEND"]
        return project.run("python", "-c", PRELUDE + textwrap.dedent(program)).splitlines()

    return run_with


@pytest.fixture
def check(run):
    """Returns a function that asserts that a program prints the given lines with both libraries."""

    def check_both(program, *expected):
        assert run(celery_python(), program) == [*expected]
        assert run(PYTHON, program) == [*expected]

    return check_both


def test_a_task_in_a_worker_copies_and_lists_its_request_and_spies_change_nothing(tmp_path, redis_url):
    def run(database, python):
        store = f"{redis_url.rpartition('/')[0]}/{database}"
        project = Project(PROJECTS / "copied", tmp_path / str(database), store, python)
        options = ("--purge", "--max-tasks-per-child", "50", "--without-gossip", "--without-mingle")
        return project.run_with_worker("jobs", "python", "client.py", options=options).splitlines()

    with ThreadPoolExecutor() as threads:
        ours, theirs = threads.map(run, (1, 2), (PYTHON, celery_python()))

    assert theirs == [
        str([["one", [5], "acme", False, 0]] * 3),
        "[[5], 'acme', None, 'kept']",
        "1",
        "stopped later False",
        "0 3",
        "None 0",
        '["TaskPool", true, 20, 50, null, null, true, false]',
        "[{'ok': 'pong'}] ['revoke', 'ping']",
        "TaskRevokedError",
        "SUCCESS ('one',) 7",
        "SUCCESS",
    ]
    assert ours[6].endswith(theirs[6].partition(",")[2])  # the class of the pool has another name
    assert ours[:6] + ours[7:] == theirs[:6] + theirs[7:]


def test_a_mock_of_broadcast_takes_revocations_and_answers_inspections_without_a_broker(check):
    program = """
    with mock.patch.object(offline.control, "broadcast", return_value=[{"w1": [{"id": "one"}]}]) as broadcast:
        offline.AsyncResult("one").revoke(terminate=True)
        print(broadcast.call_args.args, broadcast.call_args.kwargs["arguments"])
        print(offline.control.inspect().active(), app.control.inspect(["w1"], app=offline).active())

    with mock.patch.object(offline.control, "revoke") as revoke:
        offline.GroupResult("all", [offline.AsyncResult("one")]).revoke(wait=True)
        print(revoke.call_args.args, revoke.call_args.kwargs["reply"])
    """
    check(
        program,
        "('revoke',) {'task_id': 'one', 'terminate': True, 'signal': None}",
        "{'w1': [{'id': 'one'}]} {'w1': [{'id': 'one'}]}",
        "(['one'],) True",
    )


def test_a_mock_of_get_task_meta_gives_results_their_state(check):
    program = """
    done = {"status": "SUCCESS", "result": 7, "traceback": None, "children": []}
    for owner in app.backend, type(app.backend):
        with mock.patch.object(owner, "get_task_meta", return_value=done):
            members = app.GroupResult("all", [app.AsyncResult("two")])
            print(app.AsyncResult("one").state, app.AsyncResult("one").get(5), members.successful())

    result = app.AsyncResult("one")
    with mock.patch.object(result, "backend") as backend:
        backend.get_task_meta.return_value = {"status": "PROGRESS", "result": {"done": 3}}
        print(result.state, result.info)
    print(result.state, result.backend is app.backend)
    """
    check(program, "SUCCESS 7 True", "SUCCESS 7 True", "PROGRESS {'done': 3}", "PENDING True")


def test_a_mock_of_broadcast_gets_the_arguments_of_each_command_as_on_celery(run):
    program = """
    control, inspect = offline.control, offline.control.inspect(["w1"])
    for call in '''
        control.revoke("one") control.terminate("one") control.revoke_by_stamped_headers({"a":"b"}) control.ping()
        control.rate_limit("add","1/s",["w1"]) control.time_limit("add",1,2,reply=True) control.add_consumer("mail")
        control.cancel_consumer("mail") control.enable_events() control.disable_events() control.heartbeat()
        control.pool_grow(2) control.pool_shrink() control.autoscale(3,1) control.pool_restart() control.shutdown()
        control.election("id","task") inspect.active() inspect.reserved() inspect.scheduled() inspect.revoked()
        inspect.registered("rate_limit") inspect.query_task("one") inspect.query_task(["one"]) inspect.stats()
        inspect.ping() inspect.conf() inspect.hello("w2") inspect.memdump() inspect.objgraph()
    '''.split():
        with mock.patch.object(control, "broadcast", return_value=[]) as broadcast:
            eval(call)
        options = broadcast.call_args.kwargs
        print(broadcast.call_args.args, sorted(options.pop("arguments").items()), sorted(options.items()))
    """
    expected = run(celery_python(), program)

    assert len(expected) == 30
    assert run(PYTHON, program) == expected


def test_joins_and_the_getters_of_the_backend_follow_a_mock_of_get_task_meta(check, redis_url):
    program = f"""
    live = Celery(backend={redis_url!r})
    backend = live.backend
    done = dict(status="SUCCESS", result=7, traceback="text", children=[], task_id="mocked")
    with mock.patch.object(backend, "get_task_meta", return_value=done):
        print(*(getattr(backend, "get_" + name)("mocked") for name in "state status result traceback children".split()))
        print(live.GroupResult("all", [live.AsyncResult("mocked")]).join(timeout=20))

    with mock.patch.object(backend, "get_task_meta", return_value=dict(done, status="FAILURE", result=KeyError(1))):
        print(live.GroupResult("all", [live.AsyncResult("mocked")]).join(timeout=20, propagate=False))
    """
    check(program, "SUCCESS SUCCESS 7 text []", "[7]", "[KeyError(1)]")


def test_a_join_waits_for_the_store_where_a_mock_of_get_task_meta_gives_no_final_state(run):
    program = """
    app.backend.store_result("one", 1, "SUCCESS")
    records = {"one": {"status": "PENDING"}, "two": {"status": "SUCCESS", "result": 2}}
    with mock.patch.object(app.backend, "get_task_meta", records.get):
        print(app.GroupResult("all", [app.AsyncResult("one"), app.AsyncResult("two")]).join(timeout=20))
        print(app.GroupResult("all", [app.AsyncResult("two")]).get(timeout=20))
    """
    assert run(PYTHON, program) == ["[1, 2]", "[2]"]


def test_helpers_tell_the_current_task_its_name_and_whether_it_may_wait(check):
    program = """
    from celery import _state
    from celery.app.trace import get_task_name
    from celery.canvas import task_name_from
    from celery.result import E_WOULDBLOCK, allow_join_result, assert_will_not_block

    @app.task
    def waits():
        with allow_join_result():
            print(_state.task_join_will_block())
        try:
            assert_will_not_block()
        except RuntimeError as error:
            print(_state.task_join_will_block(), str(error) == E_WOULDBLOCK)

    app.conf.task_always_eager = True
    waits.delay()
    print(_state.task_join_will_block())

    _state.push_current_task(add)
    print(task_name_from(_state.get_current_task()), task_name_from(_state.pop_current_task()), task_name_from("other"))
    print(_state.get_current_task(), get_task_name(add.request, "add"), get_task_name(mock.Mock(shadow="sum"), "add"))
    """
    check(program, "False", "True True", "False", "add add other", "None add sum")


def test_isinstance_recognizes_a_sentinel_backend_and_the_settings(check):
    program = """
    from celery.backends.redis import SentinelBackend
    from celery.utils.collections import ConfigurationView
    for url in "sentinel://127.0.0.1:1/0", "redis://127.0.0.1:1/0":
        other = Celery(backend=url, result_backend_transport_options={"master_name": "main"})
        print(isinstance(other.backend, SentinelBackend), isinstance(other.conf, ConfigurationView))
    print(isinstance(app, (SentinelBackend, ConfigurationView)))
    """
    check(program, "True True", "False True", "False")


def test_setdefault_assigns_a_setting_until_the_configuration_is_read(check):
    program = """
    conf = Celery(config_source={"task_soft_time_limit": 1}, worker_concurrency=2).conf
    conf.setdefault("task_time_limit", 5)
    conf.setdefault("task_time_limit", 6)
    conf.setdefault("worker_concurrency", 3)
    conf.setdefault("task_soft_time_limit", 4)
    print(conf.task_time_limit, conf.worker_concurrency, conf.task_soft_time_limit, conf.task_default_queue)

    conf.setdefault("worker_max_tasks_per_child", 7)
    conf.setdefault("shop_name", "acme")
    print(conf.worker_max_tasks_per_child, conf.shop_name)

    site = Celery()
    site.config_from_object({"CELERY_TASK_TIME_LIMIT": 1}, namespace="CELERY")
    site.conf.setdefault("task_time_limit", 5)
    site.conf.setdefault("worker_concurrency", 3)
    print(site.conf.task_time_limit, site.conf.worker_concurrency)
    """
    check(program, "5 2 4 celery", "None acme", "5 3")


def test_setdefault_keeps_a_configured_value_after_whatever_reads_a_setting_in_celery(check):
    program = """
    from celery import Task

    def fallback_wins(use, *, is_before_source):
        site = Celery(broker="memory://", set_as_current=False)
        if is_before_source:
            use(site)
        site.config_from_object({"task_default_queue": "orders"})
        if not is_before_source:
            use(site)
        site.conf.setdefault("task_default_queue", "fallback")
        return site.conf.task_default_queue == "fallback"

    def one(): pass

    uses = {
        "assigned": lambda site: site.conf.broker_url,
        "unassigned": lambda site: site.conf.task_time_limit,
        "task": lambda site: site.task(one, shared=False).max_retries,
        "registration": lambda site: site.register_task(type("One", (Task,), {"name": "one", "run": print})()),
        "control": lambda site: site.control,
        "log": lambda site: site.log,
        "declaration": lambda site: site.task(one, shared=False),
        "membership": lambda site: "broker_url" in site.conf,
        "nothing": lambda site: None,
    }
    for is_before_source in (False, True):
        print(*(name for name, use in uses.items() if fallback_wins(use, is_before_source=is_before_source)))
    """
    check(program, "declaration membership nothing", "declaration membership nothing")


def test_setdefault_warns_if_it_replaces_a_configured_value(run):
    program = """
    import warnings

    configured = {"task_default_queue": "orders", "task_time_limit": 5, "task_soft_time_limit": 1, "redis_password": "a1"}
    conf = Celery(config_source=configured).conf
    print(conf.setdefault("task_default_queue", "fallback"))
    conf.setdefault("redis_password", "b2")
    conf.setdefault("task_time_limit", 5)  # the same
    conf.setdefault("worker_concurrency", 2)  # not configured
    conf.setdefault("task_soft_time_limit", 2)
    conf.task_soft_time_limit = 3  # no longer a fallback
    with warnings.catch_warnings(record=True) as seen:
        conf.timezone
    for one in seen:
        print(str(one.message).partition(", because")[0])
    """
    assert run(PYTHON, program) == [
        "fallback",
        "conf.setdefault() has set redis_password to '********', which replaces the configured '********'",
        "conf.setdefault() has set task_default_queue to 'fallback', which replaces the configured 'orders'",
    ]


def test_annotations_reach_a_direct_call_an_early_read_and_subclasses(check):
    program = """
    from celery import Task

    class Export(Task):
        name, folder = "export", None
        def run(self):
            return self.folder

    def marked(function):
        return lambda *args: f"<{function(*args)}>"

    def subclass(name, base=Export, **own):
        return type(name, (base,), {"name": name, **own})

    annotations = {"export": {"folder": "exports", "max_retries": 9, "@run": marked}, "annotated": {"folder": "other"}}
    site = Celery(broker="memory://", task_annotations=annotations)
    earlier = site.register_task(subclass("earlier")())
    annotated = site.register_task(subclass("annotated")())
    export = site.register_task(Export())
    print(export.max_retries, export.run(), export(), earlier(), annotated())

    later = [subclass("plain"), subclass("own", folder="own"), subclass("runs", run=lambda _: 1)]
    later.append(subclass("below", later[1]))
    print(*(site.register_task(cls())() for cls in later))
    """
    check(program, "9 <exports> <exports> <exports> <other>", "<exports> <own> 1 <own>")


def test_a_receiver_of_on_after_configure_can_use_the_task_whose_binding_reads_the_configuration(check):
    program = """
    site = Celery(broker="memory://", task_annotations={"*": {"max_retries": 9}})

    @site.task(name="report", shared=False)
    def report(): pass

    @site.on_after_configure.connect
    def schedule(sender, **_):
        sender.add_periodic_task(60, report.s(), name="hourly")

    print(report.max_retries, *site.conf.beat_schedule, site.tasks["report"] is report._get_current_object())
    """
    check(program, "9 hourly True")


def test_an_assigned_pattern_of_hidden_settings_hides_what_it_matches(check):
    program = """
    from celery.app import utils

    app.conf.update(PARTNER_PIN=471147, partner={"door_pin": "471147"})
    print(app.conf.humanize().count("471147"))
    utils.HIDDEN_SETTINGS = re.compile(utils.HIDDEN_SETTINGS.pattern + "|_PIN", re.IGNORECASE)
    print(app.conf.humanize().count("471147"), app.bugreport().count("471147"))
    """
    check(program, "2", "0 0")


def test_a_router_uses_the_queues_that_it_is_given(check):
    program = """
    from celery.exceptions import QueueNotFound

    def found(router):
        for find in (router.expand_destination, lambda name: router.route({"queue": name}, "add")):
            try:
                yield find("leftovers")["queue"].name
            except QueueNotFound:
                yield "missing"

    strict = Celery(broker="memory://", task_queues={"celery": {}}, task_create_missing_queues=False).amqp
    print(*found(strict.Router()), *found(strict.Router(create_missing=True)))
    print(*found(strict.Router(strict.Queues({"celery": {}}, create_missing=True))))
    print(*found(app.amqp.Router(queues=strict.queues)))
    """
    check(program, "missing missing missing missing", "leftovers leftovers", "missing missing")


def test_nested_patches_apply_and_are_undone(check):
    program = """
    result, signature = app.AsyncResult("one"), add.s()
    for subject, name in (app, "tasks"), (app, "Worker"), (result, "app"), (result, "backend"), (signature, "app"):
        original = getattr(subject, name)
        with mock.patch.object(subject, name) as outer:
            with mock.patch.object(subject, name):
                pass
            is_outer = getattr(subject, name) is outer
        print(name, is_outer, getattr(subject, name) is original)

    with mock.patch.object(app, "timezone", datetime.timezone(datetime.timedelta(hours=3))):
        print(app.now().utcoffset())
    """
    names = ("tasks", "Worker", "app", "backend", "app")
    check(program, *(f"{name} True True" for name in names), "3:00:00")


def test_a_test_resets_the_caches_of_the_app_so_that_new_urls_apply(check, redis_url):
    program = f"""
    import redis
    add.delay()
    app.backend.store_result("one", 1, "SUCCESS")

    app.conf.broker_url = app.conf.result_backend = {redis_url!r}
    app._pool = app.amqp._producer_pool = app._backend_cache = None
    app._local.__dict__.pop("backend", None)

    client = redis.Redis.from_url({redis_url!r})
    app.send_task("add", queue="reset")
    app.backend.store_result("two", 2, "SUCCESS")
    print(client.delete("reset", "celery-task-meta-two"))
    """
    check(program, "2")


def test_a_test_gives_a_task_its_requests(check):
    program = """
    from celery.app.task import Context
    add._default_request = Context(id="idle")
    add.push_request(id="outer")
    add.request_stack.push(obj=Context(id="inner"))
    print([request.id for request in add.request_stack.stack])
    add.request_stack.stack.clear()
    print(add.request.id)
    """
    check(program, "['outer', 'inner']", "idle")


def test_the_classes_of_the_app_can_be_extended(check):
    program = """
    class Worker(app.Worker):
        def on_after_init(self, **options):
            super().on_after_init(**options)
            print("created", self.app is app)

    class Beat(app.Beat):
        pass

    class Receiver(app.events.Receiver):
        pass

    app.conf.worker_redirect_stdouts = False
    Worker(pool="solo")
    print(Beat().app is app, Receiver(app.connection()).app is app)
    """
    check(program, "created True", "True True")


def test_the_graph_of_a_result_and_the_indexes_of_a_monitor_have_their_contents(check):
    program = """
    child = app.AsyncResult("child")
    app.backend.store_result("child", 1, "SUCCESS")
    parent = app.AsyncResult("parent")
    parent._cache = {"status": "SUCCESS", "result": 1, "children": []}
    graph = parent.graph
    graph.add_arc(child)
    graph.add_edge(parent, child)
    print([result.id for result in graph.topsort()], graph.valency_of(parent))

    state = app.events.State()
    fields = {"hostname": "w1", "timestamp": 1.0, "local_received": 1.0, "clock": 1}
    state.event({"type": "task-received", "uuid": "one", "name": "add", **fields})
    print([task.uuid for task in state.tasks_by_type["add"]], [uuid for uuid, _ in state.tasks_by_type("add")])
    print([*state.tasks_by_worker], "w2" in state.tasks_by_worker, len(state.tasks_by_type["other"]))
    """
    check(program, "['child', 'parent'] 1", "['one'] ['one']", "['w1'] False 0")


def test_rarer_arguments_have_their_effect(check, redis_url):
    program = f"""
    from celery.backends.database.session import SessionManager
    from celery.events import Event
    from celery.schedules import crontab
    from celery.utils.time import ffwd

    parse = app.loader.cmdline_config_parser
    print(parse(["worker.concurrency=(int)4", "task.routes=(dict){{}}", "task.acks_late=(bool)no"]))
    print(parse(["a.b=<up>x", "a.c=<list>y"], "celery", re.compile("<(.+)>"), {{"up": str.upper}}, {{"list": "up"}}))

    class Manager(SessionManager):
        def session_factory(self, dburi, **options):
            return dburi
    print(Celery(backend="db+sqlite:///results.db").backend.ResultSession(session_manager=Manager()))

    now = datetime.datetime(2030, 1, 1, tzinfo=datetime.timezone.utc)
    print(crontab(minute=5, nowfun=lambda: now).remaining_estimate(now, ffwd=ffwd))

    live = Celery(broker={redis_url!r})
    def handle(event):
        receiver.should_stop, receiver.event = True, event
    receiver = live.events.Receiver(live.connection(), {{"shop-sold": handle}})
    print(receiver.event_from_message({{"type": "a", "clock": 1}}, now=lambda: 5.0)[1]["local_received"])

    def publish(*_):
        with live.events.default_dispatcher(buffer_while_offline=True) as dispatcher:
            sign = lambda type, **fields: Event(type, signed=dispatcher.buffer_while_offline, **fields)
            dispatcher.publish("shop-sold", {{}}, getattr(dispatcher, "producer", None), Event=sign)

    receiver.on_iteration = publish  # until the receiver listens and has one event
    receiver.capture(timeout=30, wakeup=False)
    print(receiver.event["signed"])
    """
    check(
        program,
        "{'worker_concurrency': 4, 'task_routes': {}, 'task_acks_late': False}",
        "{'a_b': 'X', 'a_c': 'Y'}",
        "sqlite:///results.db",
        "0:05:00",
        "5.0",
        "True",
    )


def test_an_argument_or_assignment_that_cannot_have_its_effect_is_reported_by_name(run):
    program = """
    import warnings, kombu
    from celery.schedules import crontab
    warnings.simplefilter("error")
    app.conf.broker_url = "amqp://127.0.0.1:1"
    receiver = app.events.Receiver(queue_ttl=app.conf.event_queue_ttl, queue_exclusive=True, queue_durable=False)
    for name, call in {
        "queue_ttl": lambda: app.events.Receiver(queue_ttl=1),
        "queue_expires": lambda: app.events.Receiver(queue_expires=1),
        "queue_exclusive": lambda: app.events.Receiver(queue_exclusive=False),
        "queue_durable": lambda: app.events.Receiver(queue_durable=True),
        "tzfields": lambda: receiver.event_from_message({}, tzfields=len),
        "adjust_timestamp": lambda: receiver.event_from_message({}, adjust_timestamp=max),
        "CLIENT_CLOCK_SKEW": lambda: receiver.event_from_message({}, CLIENT_CLOCK_SKEW=0),
        "serializer": lambda: app.events.Dispatcher(serializer="pickle"),
        "ffwd": lambda: crontab().remaining_delta(app.now(), ffwd=dict),
        "default_queue": lambda: setattr(app.amqp, "default_queue", kombu.Queue("other")),
        "_backend_cache": lambda: setattr(app, "_backend_cache", offline.backend),
    }.items():
        try:
            call()
        except (TypeError, ValueError, Warning) as error:
            print(name in str(error))
    """
    assert run(PYTHON, program) == ["True"] * 11
