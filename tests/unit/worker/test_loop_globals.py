"""Which workers are refused for a global asyncio object, and which correct programs are not."""

from __future__ import annotations

import asyncio
from types import ModuleType, SimpleNamespace

import pytest

from celeriac import Celeriac, Task
from celeriac._core.model.calls.policy import PoolPolicy
from celeriac._core.model.errors import ImproperlyConfigured
from celeriac._core.runtime.event_loop import process_loop
from celeriac.worker.loop_globals import refuse_loop_globals

THREADS = PoolPolicy("threads", slots=4, kills=False)


class Lazy:
    """Stands for a proxy such as Flask's `current_app`, which raises when it is used outside a request."""

    def __getattribute__(self, name):
        raise RuntimeError("evaluated")


lock = asyncio.Lock()
semaphore = asyncio.BoundedSemaphore(2)
event = asyncio.Event()
condition = asyncio.Condition()
queue = asyncio.PriorityQueue()
state = ModuleType("state")
state.lock = asyncio.Lock()


@pytest.fixture
def app(monkeypatch):
    monkeypatch.setattr(process_loop, "is_shared", False)  # an earlier test may have run start-up code in this process
    with Celeriac("loops", broker="memory://", backend="memory://") as made:
        yield made


def check(task, *pools, queue_name="celery"):
    refuse_loop_globals({task.name: task}, pools or (THREADS,), (queue_name,))


async def takes_lock():
    async with lock:
        pass


async def acquires_semaphore():
    await semaphore.acquire()


async def waits_for_event():
    await event.wait()


async def passes_condition_on():
    print(condition)


async def reads_queue_in_a_subtask():
    async def read():
        return await queue.get()

    await asyncio.gather(read())


async def takes_lock_in_a_closure(text="a"):
    async def write():
        async with lock:
            print(text)

    await write()


async def takes_lock_of_a_module():
    async with state.lock:
        pass


@pytest.mark.parametrize("options", [{}, {"autoretry_for": (OSError,)}, {"durable": True}], ids=str)
@pytest.mark.parametrize(
    ("body", "named"),
    [
        (takes_lock, "lock (asyncio.Lock)"),
        (acquires_semaphore, "semaphore (asyncio.Semaphore)"),
        (waits_for_event, "event (asyncio.Event)"),
        (passes_condition_on, "condition (asyncio.Condition)"),
        (reads_queue_in_a_subtask, "queue (asyncio.Queue)"),
        (takes_lock_in_a_closure, "lock (asyncio.Lock)"),
        (takes_lock_of_a_module, "state.lock (asyncio.Lock)"),
    ],
)
def test_a_coroutine_task_that_names_a_global_of_one_loop_is_refused(app, body, named, options):
    with pytest.raises(ImproperlyConfigured, match="-P threads,asyncio") as caught:
        check(app.task(body, shared=False, **options))
    assert f"{body.__name__} uses the global {named}" in str(caught.value)


def test_the_method_of_a_task_class_is_examined(app):
    class Locked(Task):
        name = "locked"

        async def run(self):
            await lock.acquire()

    with pytest.raises(ImproperlyConfigured, match="locked uses the global lock"):
        check(app.register_task(Locked()))


def test_the_refusal_names_the_option_that_would_keep_the_task_on_threads(app):
    with pytest.raises(ImproperlyConfigured, match="remove the task's option pool"):
        check(app.task(takes_lock, shared=False, pool="threads"))


async def names_no_global():
    await asyncio.sleep(0)


async def has_a_lock_of_its_own():
    lock = asyncio.Lock()
    async with lock:
        pass


async def has_an_attribute_of_that_name():
    client = SimpleNamespace(lock=asyncio.Lock())
    async with client.lock:
        pass


async def never_waits(loop):
    if not event.is_set() and not state.lock.locked():
        loop.call_soon_threadsafe(queue.put_nowait, 1)


async def uses_a_proxy():
    return proxy.name  # noqa: F821 - the test defines it, because pytest would evaluate it


def is_no_coroutine(loop):
    asyncio.run_coroutine_threadsafe(queue.put(1), loop)


@pytest.mark.parametrize(
    "body",
    [names_no_global, has_a_lock_of_its_own, has_an_attribute_of_that_name, never_waits, uses_a_proxy, is_no_coroutine],
)
def test_a_task_that_waits_for_no_such_global_on_its_threads_loop_is_accepted(app, body, monkeypatch):
    with pytest.raises(ImproperlyConfigured):  # so this worker is examined
        check(app.task(takes_lock, shared=False))

    monkeypatch.setitem(globals(), "proxy", Lazy())
    check(app.task(body, shared=False))


@pytest.mark.parametrize(
    "pools",
    [
        (PoolPolicy("threads", slots=1, kills=False),),
        (THREADS, PoolPolicy("asyncio", slots=100, kills=False)),
        (PoolPolicy("prefork", children=4),),
        (PoolPolicy("solo", kills=False),),
    ],
    ids=["one slot", "threads,asyncio", "prefork", "solo"],
)
def test_a_worker_with_one_loop_in_each_process_is_accepted(app, pools):
    task = app.task(takes_lock, shared=False)
    with pytest.raises(ImproperlyConfigured):
        check(task)
    check(task, *pools)


def test_only_a_worker_of_the_tasks_queue_is_refused(app):
    task = app.task(takes_lock, shared=False, queue="locks")
    check(task)
    with pytest.raises(ImproperlyConfigured):
        check(task, queue_name="locks")


def test_the_pool_of_a_batch_task_counts_only_for_that_task(app):
    async def store(items):
        async with lock:
            return items

    batch_task = app.batch_task(size=2, wait=0.1, shared=False)(store)
    batch_pool = PoolPolicy(batch_task._celeriac.policy.pool, slots=4, kills=False)
    check(batch_task, THREADS, batch_pool)
    with pytest.raises(ImproperlyConfigured):
        check(app.task(takes_lock, shared=False), THREADS, batch_pool)
