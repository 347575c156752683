"""S3 servers that treat the conditions of a write differently: moto, which checks no signatures, behind a relay."""

import time
from contextlib import contextmanager
from dataclasses import replace

import pytest

from adapters import harness, test_s3
from adapters.relays import Answer, forward, serving
from celeriac import chord
from celeriac._core.model.errors import BackendMisconfigured, BackendUnavailable
from celeriac._core.model.message import Record
from celeriac._core.model.stores.unknown_errors import is_unknown
from support.brokers import opened
from support.servers import catalog

ON_MOTO = replace(test_s3.SYSTEM, server="moto")
STARTED, SUCCESS, FAILURE = (
    Record("a", state, b'{"status": "%b"}' % state.encode()) for state in ("STARTED", "SUCCESS", "FAILURE")
)


def error(status, code):
    return Answer(status, f"<Error><Code>{code}</Code></Error>".encode())


def only_quoted(request):
    if not request.headers.get("if-match", '"').startswith('"'):
        return error(412, "PreconditionFailed")
    return None


def only_unquoted(request):
    if request.headers.get("if-match", "").startswith('"'):
        return error(412, "PreconditionFailed")
    if "if-match" in request.headers:
        request.headers["if-match"] = f'"{request.headers["if-match"]}"'
    return None


def ignoring_both(request):
    request.headers.pop("if-none-match", None)
    ignoring_if_match(request)


def ignoring_if_match(request):
    request.headers.pop("if-match", None)


def not_implementing(request):
    return error(501, "NotImplemented") if request.headers.keys() & {"if-match", "if-none-match"} else None


@contextmanager
def server_that_is(peculiar, tmp_path):
    """Yield the settings for a server on which `peculiar` may change a request, or answer it."""
    given = ON_MOTO.fresh(tmp_path)
    target = catalog.port_of("moto")
    with serving(lambda request: peculiar(request) or forward(request, target)) as port:
        yield given | {"s3_endpoint_url": f"http://127.0.0.1:{port}"}


def assert_results_work(store):
    for record, state in ((STARTED, "STARTED"), (SUCCESS, "SUCCESS"), (FAILURE, "SUCCESS")):
        store.write([record])
        assert store.read(["a"])[0].state == state


@pytest.mark.parametrize("peculiar", [only_quoted, only_unquoted])
def test_values_are_replaced_with_the_form_of_tag_that_the_server_takes(tmp_path, peculiar):
    with server_that_is(peculiar, tmp_path) as given, opened(ON_MOTO.adapter(given)) as store:
        assert_results_work(store)
        assert [store.kv.incr("count", 1, None) for _ in range(2)] == [1, 2]
        assert not store.notices()
        assert len(list(store._keys(store.prefix))) == 2  # the test of the server has left nothing


@pytest.mark.parametrize("peculiar", [ignoring_both, ignoring_if_match, not_implementing])
def test_without_conditions_results_and_blobs_work_and_atomic_operations_are_refused(tmp_path, peculiar):
    with server_that_is(peculiar, tmp_path) as given, opened(ON_MOTO.adapter(given)) as store:
        assert_results_work(store)
        store.kv.set("blob", b"data", 60)
        assert store.kv.get_many(["blob"]) == [b"data"]

        with pytest.raises(BackendMisconfigured, match="conditional writes"):
            store.kv.add_if_absent("lock", b"mine", 60)


def test_without_conditions_a_worker_warns_and_runs_tasks_and_a_chord_is_not_sent(tmp_path):
    with (
        server_that_is(ignoring_both, tmp_path) as given,
        harness.staged(tmp_path, broker_url=f"sqlite:///{tmp_path}/tasks.db", state_backend=None, **given) as stage,
    ):
        with pytest.raises(BackendMisconfigured, match="conditional writes"):
            chord([stage.task("touch", "part")], stage.task("total"), app=stage.app).delay()

        stage.begin()
        assert stage.task("retry_once").delay().get(harness.WAIT_S) == 3
        assert not (tmp_path / "part").exists()
        assert "conditional writes" in next(tmp_path.glob("celeriac-*.log")).read_text()


@pytest.mark.parametrize("refusal", [error(403, "AccessDenied"), error(503, "SlowDown")], ids=["denied", "throttled"])
def test_results_work_although_the_server_cannot_be_tested(tmp_path, refusal):
    def refusing_other_writes(request):
        return refusal if request.method == "PUT" and "celery-task-meta" not in request.path else None

    with server_that_is(refusing_other_writes, tmp_path) as given, opened(ON_MOTO.adapter(given)) as store:
        assert not store.notices()
        assert_results_work(store)


def test_a_condition_that_never_holds_is_an_unknown_error(tmp_path):
    def refusing_one_key(request):
        return error(412, "PreconditionFailed") if request.method == "PUT" and request.path.endswith("-a") else None

    with server_that_is(refusing_one_key, tmp_path) as given, opened(ON_MOTO.adapter(given)) as store:
        with pytest.raises(BackendUnavailable) as caught:
            store.write([SUCCESS])
        assert is_unknown(caught.value)


def test_a_worker_starts_although_its_state_store_is_too_distant_to_list_the_schedules(tmp_path):
    def distant(request):
        if "%3Aruns%3A" in request.path:  # there are hundreds of these keys
            time.sleep(1)

    with server_that_is(distant, tmp_path) as given:
        given |= {"result_backend": tmp_path.as_uri(), "state_backend": "s3://"}
        with harness.staged(tmp_path, broker_url=f"sqlite:///{tmp_path}/tasks.db", **given) as stage:
            stage.begin()
            assert stage.task("add", 1, 2).delay().get(harness.WAIT_S) == 3
