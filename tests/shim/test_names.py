"""What `import celery` gives: the very objects of this package, and a clear word where something is not there."""

import subprocess

import pytest

from shim.conftest import PYTHON
from support.waiting import SCALE

pytestmark = pytest.mark.slow


def say(program: str) -> list[str]:
    """The lines that a program prints, in the environment with the stand-in."""
    done = subprocess.run(
        [PYTHON, "-W", "error", "-c", program], capture_output=True, text=True, timeout=60 * SCALE, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


def test_classes_are_the_same_objects_under_both_names_and_pickles_pass_between():
    program = """
import pickle
import celery, celery.app.task, celery.canvas, celery.exceptions, celery.result, celery.utils.log
import celeriac, celeriac.exceptions, celeriac.utils.log
print(issubclass(celery.Celery, celeriac.Celeriac), celery.app.task.Task is celeriac.Task, celery.result.AsyncResult is celeriac.AsyncResult)
print(celery.exceptions.Retry is celeriac.exceptions.Retry, celery.utils.log.get_task_logger is celeriac.utils.log.get_task_logger)
print(type(pickle.loads(pickle.dumps(celery.exceptions.Retry("why")))) is celeriac.exceptions.Retry)
print(pickle.loads(b"ccelery.result\\nAsyncResult\\n(Vid\\ntR.") == celeriac.AsyncResult("id"))
"""
    assert set(" ".join(say(program)).split()) == {"True"}


@pytest.mark.parametrize("first", ["import celery", "import kombu.exceptions, billiard.exceptions"])
def test_errors_are_caught_by_the_names_of_the_libraries_below_whatever_is_imported_first(first):
    program = f"""
{first}
import celery.exceptions as ours
import kombu.exceptions as kombu, billiard.exceptions as billiard
for module, names in ((kombu, "OperationalError EncodeError DecodeError ContentDisallowed"),
                      (billiard, "SoftTimeLimitExceeded TimeLimitExceeded WorkerLostError Terminated")):
    for name in names.split():
        try:
            raise getattr(ours, name)("why")
        except getattr(module, name) as exc:
            print(name, exc.args)
print(issubclass(ours.ChordError, kombu.KombuError))
"""
    *caught, other = say(program)
    assert len(caught) == 8
    assert other == "False"


def test_the_webhook_tasks_of_celery_3_are_registered_by_importing_their_module():
    program = """
from celery import Celery
app = Celery(broker="memory://", imports=["celery.task.http"], task_always_eager=True)
print("celery.task.http.dispatch" in app._celeriac.load_tasks())
from celery.task.http import URL, HttpDispatch, HttpDispatchTask, InvalidResponseError, RemoteExecuteError
print(type(URL("http://example.com/multiply").get_async(x=1).result).__name__)
"""
    assert say(program)[-2:] == ["True", "HostNotAllowed"]


def test_exceptions_keep_their_names_on_the_wire():
    program = """
import celery, kombu.exceptions, billiard.exceptions
from celeriac._core.wire.exceptions import exception_record
from celery.exceptions import EncodeError, OperationalError, SoftTimeLimitExceeded, TimeoutError
for cls in EncodeError, OperationalError, SoftTimeLimitExceeded, TimeoutError:
    print(exception_record(cls("why"), repr)["exc_module"])
"""
    assert say(program) == ["kombu.exceptions", "kombu.exceptions", "billiard.exceptions", "celery.exceptions"]


def test_a_receiver_of_task_failure_gets_billiards_exception_info():
    program = """
from billiard.einfo import ExceptionInfo
from celery import Celery, signals
from celery.utils.dispatch import Signal

@signals.task_failure.connect
def show(signal, einfo, **kwargs):
    print(isinstance(signal, Signal), isinstance(einfo, ExceptionInfo), einfo.type.__name__)

Celery(broker="memory://").task(lambda: 1 / 0).apply()
"""
    assert say(program) == ["True True ZeroDivisionError"]


def test_pool_classes_and_the_autoscaler_have_their_usual_import_paths():
    program = """
from celery import concurrency, maybe_patch_concurrency
from celery.concurrency.base import BasePool, apply_target
from celery.worker.autoscale import Autoscaler
maybe_patch_concurrency(["celery", "worker", "-P", "prefork"])
names = "prefork threads solo gevent eventlet".split()
print(*(concurrency.get_implementation(name).runs_in for name in names), Autoscaler.__module__)
"""
    assert say(program) == ["prefork threads threads gevent eventlet celeriac.worker.autoscale"]


def test_importing_it_loads_neither_kombu_nor_anything_else_that_celeriac_does_not():
    program = """
import sys, celeriac
celeriac.Celeriac
before = set(sys.modules)
import celery
print(*sorted(name for name in set(sys.modules) - before if not name.startswith(("celery", "celeriac"))))
print(celery.app.task.Task.__name__, celery.utils.log.get_task_logger("x").name)
"""
    assert say(program) == ["", "Task x"]


def test_types_and_compressions_that_are_registered_with_kombu_travel():
    program = """
from kombu.compression import register
from kombu.utils.json import register_type
from celery import Celery
from celery.contrib.testing.worker import start_worker

class Money:
    def __init__(self, cents): self.cents = cents
class Colour:
    pass

app = Celery("shop", broker="memory://", backend="memory://", task_compression="backwards", result_compression="backwards")
@app.task
def twice(price, colour): return Money(price.cents * 2), colour

register(lambda data: data[::-1], lambda data: data[::-1], "application/x-backwards", ["backwards"])
register_type(Money, "money", lambda money: money.cents, Money)
register_type(Colour, None, lambda colour: "red")
with start_worker(app, perform_ping_check=False):
    price, colour = twice.delay(Money(3), Colour()).get(timeout=20)
print(type(price).__name__, price.cents, colour)
"""
    assert say(program) == ["Money 6 red"]


def test_the_installed_distribution_metadata_has_a_compatible_celery_version():
    program = """
from importlib.metadata import version
import celery
installed = version("celery").partition(".0.1.0.")[0]  # what follows is the version of Celeriac
print(installed, celery.__version__, celery.VERSION >= (5, 6), celery.Celery("x").conf.task_unknown)
print(celery.Celery("x").conf.task_keep_failures)
"""
    assert say(program) == ["5.7.0+celeriac 5.7.0 True park_then_fail", "False"]


def test_undocumented_names_that_other_packages_import_exist():
    """Found in the sources of Flower, of result stores, progress bars, tracers and workflow tools for Celery.

    The public names that Celery's modules define need no list here, because `test_comparison.py` reads them all.
    """
    program = """
from billiard.einfo import ExceptionInfo, ExceptionWithTraceback
from celery._state import current_app, get_current_task
from celery.app import app_or_default
from celery.app.base import Celery
from celery.canvas import _chain, _chord, chain
from celery.events import EventReceiver
from celery.registry import tasks
from celery.utils.imports import get_full_cls_name, instantiate, symbol_by_name
from celery.utils.objects import cached_property
from celery.utils.serialization import b64decode, b64encode
print(isinstance(chain(), _chain), isinstance(instantiate("celery.app.base:Celery", "x"), Celery), b64decode(b64encode("x")))
"""
    assert say(program) == ["True True b'x'"]


def test_the_oldest_ways_to_make_a_task_work_whichever_is_in_the_documents_at_hand():
    program = """
import celery
from celery import task as called
from celery.decorators import task as decorators
from celery.task import task as module, Task
from celery.task.control import inspect, revoke
from celery.task.sets import subtask
@called
def one(): return 1
@celery.task(name="two", bind=True)
def two(self): return self.name
@decorators()
def three(): return 3
print(one(), two(), three(), subtask(one).task.endswith("one"), module is decorators)
"""
    assert say(program) == ["1 two 3 True True"]


def test_log_records_reach_the_handlers_of_loggers_with_celerys_names():
    program = """
import logging, sys
for name in "celery", "celery.task":
    handler = logging.StreamHandler(sys.stdout)
    handler.setFormatter(logging.Formatter(name + " hears %(name)s"))
    logging.getLogger(name).addHandler(handler)
import celery
from celery.utils.log import get_task_logger
get_task_logger("proj.tasks").warning("")
logging.getLogger("celeriac.worker").warning("")
"""
    assert say(program) == [
        "celery.task hears proj.tasks",
        "celery hears proj.tasks",
        "celery hears celery.worker",
    ]


def test_the_debugging_aids_work():
    program = """
import time
from celery.contrib import rdb
from celery.utils.debug import blockdetection, cry, memdump, sample_mem
print(callable(rdb.set_trace), "MainThread" in cry(), sample_mem().endswith("MB"))
memdump()
try:
    with blockdetection(0.01):
        time.sleep(600)
except RuntimeError as error:
    print(error)
"""
    first, sample, _, blocked = say(program)
    assert (first, sample[:15], blocked) == ("True True True", "- rss (sample):", "blocked for more than 0.01 s")


def test_a_task_can_be_described_by_celerys_private_function_and_a_producer_has_no_serializer():
    program = """
from celery import Celery, Task
from celery.app.task import _reprtask

class Unbound(Task): ...

app = Celery("shop", broker="memory://")
report = app.task(lambda: None, name="report")
print(_reprtask(Unbound, flags=["old"]))
print(_reprtask(app.tasks["report"], "{0.name} of {app}") == f"report of shop at {id(app):#x}")
print(_reprtask(report).startswith("<class <lambda> of shop at 0x"))
with app.producer_or_acquire() as producer:
    print(producer.serializer)
"""
    assert say(program) == ["<unbound Unbound (old)>", "True", "True", "None"]
