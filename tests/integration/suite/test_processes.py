"""A forked process behaves like a new interpreter."""

import os
import signal

import pytest

from support.paths import ROOT
from support.processes import run_python, start_python
from support.waiting import eventually
from support.workers import is_alive

pytestmark = pytest.mark.slow

PROGRAM = """
import atexit, os, sys, time
atexit.register(print, "exit handler")
print(__name__, sys.argv, sys.orig_argv, sys.path, os.getcwd(), time.tzname, os.environ["GREETING"], input())
print(os.getsid(0) == os.getpid(), sys.warnoptions, "asyncio" in vars(sys)["modules"])
sys.exit("failure")
"""


@pytest.mark.parametrize("target", [["-m", "program"], ["-c", PROGRAM], ["program.py"]], ids=["-m", "-c", "script"])
def test_a_program_sees_and_reports_the_same(tmp_path, target):
    (tmp_path / "program.py").write_text(PROGRAM)
    env = {**os.environ, "GREETING": "hello", "TZ": "JST-9", "PYTHONPATH": "lib", "PYTHONWARNINGS": "error"}
    forked = run_python([*target, "word"], cwd=tmp_path, env=env, input="line")
    control = run_python([*target, "word"], cwd=tmp_path, env=env, input="line", new_interpreter=True)
    assert vars(forked) == vars(control)
    assert control.stderr == "failure\n"


def test_a_signal_to_the_new_group_gives_a_negative_exit_code(tmp_path):
    process = start_python(["-c", "import time; time.sleep(600)"], cwd=tmp_path, log=tmp_path / "log")
    assert process.poll() is None
    os.killpg(process.pid, signal.SIGTERM)
    assert process.wait() == -signal.SIGTERM


@pytest.mark.never_rerun
def test_a_forked_process_ends_when_the_test_process_is_killed(tmp_path):
    program = """
import os, pathlib
from support.processes import start_python
print(start_python(["-c", "import time; time.sleep(600)"], cwd=pathlib.Path(), log=pathlib.Path("log")).pid, flush=True)
os.kill(os.getpid(), 9)
"""
    env = {**os.environ, "PYTHONPATH": str(ROOT / "tests"), "CELERIAC_TEST_FORK": "1"}
    pid = int(run_python(["-c", program], cwd=tmp_path, env=env).stdout)
    eventually(lambda: not is_alive(pid))
