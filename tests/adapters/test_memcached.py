from contextlib import closing

import pytest

from adapters import harness
from celeriac._core.model.errors import BackendRejected, BackendUnavailable
from celeriac._core.model.message import Record
from celeriac_conformance.proxy import FaultyProxy
from support.servers import catalog
from support.waiting import SCALE, eventually

pytestmark = pytest.mark.slow


def settings(place):
    return {
        "result_backend": f"cache+memcached://127.0.0.1:{place.port}/",
        "result_backend_transport_options": {"global_keyprefix": place.name},
    }


SYSTEM = harness.System("memcached", "store", settings, server="memcached", driver="pymemcache")
SUITES = harness.tests_of(SYSTEM)
globals().update(SUITES)
TestKv = pytest.mark.proof(SUITES["TestKv"])
TestChords = pytest.mark.proof(SUITES["TestChords"])


@pytest.fixture
def pair():
    """Yield the settings for two servers, and a proxy in front of each."""
    SYSTEM.require()
    with (
        catalog.private("memcached") as (_, one),
        catalog.private("memcached") as (_, other),
        FaultyProxy(("127.0.0.1", one)) as kept,
        FaultyProxy(("127.0.0.1", other)) as lost,
    ):
        url = f"cache+memcached://127.0.0.1:{kept.port};127.0.0.1:{lost.port}/"
        yield {"result_backend": url, "broker_connection_timeout": 0.25 * SCALE}, kept, lost


def ids_on(proxy, given, count):
    store = SYSTEM.adapter(given)
    ids = (f"id-{number}" for number in range(1000))
    return [each for each in ids if store._server_of(store._record_key(each)).endswith(f":{proxy.port}")][:count]


def error_of_write(store, task_id):
    try:
        store.write([Record(task_id, "SUCCESS", b'{"status": "SUCCESS", "result": 1}')])
    except (BackendRejected, BackendUnavailable) as exc:
        return BackendRejected if isinstance(exc, BackendRejected) else BackendUnavailable
    return None


@pytest.mark.never_rerun
@pytest.mark.parametrize("fault", ["refuse", "stall"])
def test_a_server_is_lost_only_after_the_timeout_and_only_while_another_one_answers(pair, fault):
    given, kept, lost = pair
    (near,), (far, later) = ids_on(kept, given, 1), ids_on(lost, given, 2)
    with closing(SYSTEM.adapter(given)) as store:
        store.open()
        getattr(lost, fault)()
        assert error_of_write(store, far) is BackendUnavailable
        eventually(lambda: error_of_write(store, far) is BackendRejected)
        assert error_of_write(store, near) is None
        assert [each and each.state for each in store.read([near, far, later])] == ["SUCCESS", "FAILURE", None]
        kept.refuse()
        assert [error_of_write(store, each) for each in (far, near)] == [BackendUnavailable] * 2
        kept.heal()
        assert error_of_write(store, later) is BackendUnavailable  # the other server may be about to return, too
        lost.heal()
        eventually(lambda: error_of_write(store, later) is None)


@pytest.mark.never_rerun
def test_a_lost_server_fails_only_its_own_tasks_and_their_workflows(pair, tmp_path, redis_url):
    given, kept, lost = pair
    (first, second, plain, errback), (far,) = ids_on(kept, given, 4), ids_on(lost, given, 1)
    with harness.staged(tmp_path, broker_url=redis_url, state_backend=None, **given) as stage:
        stage.begin()
        assert stage.task("add", 1, 1).apply_async(task_id=first).get(harness.WAIT_S) == 2
        lost.refuse()
        doomed = stage.task("step", "a").set(task_id=far)
        doomed.link_error(stage.task("touch", "errback").set(immutable=True, task_id=errback))
        result = (doomed | stage.task("step", "b").set(immutable=True, task_id=second)).delay()
        assert stage.task("add", 1, 2).apply_async(task_id=plain).get(harness.WAIT_S) == 3
        for each in (result, result.parent):
            with pytest.raises(BackendRejected, match=f"{lost.port} is lost"):
                each.get(harness.WAIT_S)
        eventually((tmp_path / "errback").exists)
        assert stage.steps() == ["+a", "-a"]
