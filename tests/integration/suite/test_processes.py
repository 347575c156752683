"""A forked process behaves like a new interpreter."""

import os
import signal

import pytest

from support.processes import run_python, start_python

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
