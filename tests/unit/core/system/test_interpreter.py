"""Finding objects in a process that freezes them. Freezing changes the whole process, so this runs in its own."""

from __future__ import annotations

import subprocess
import sys

import pytest

PROGRAM = """
import gc
from celeriac._core.system.interpreter import ObjectScanner

class Pool:
    def __init__(self, name):
        self.name = name

def scan():
    print(sorted(each.name for each in scanner.scan() if type(each) is Pool))

scanner = ObjectScanner()
first = Pool("first")
gc.freeze()
scan()

second = Pool("second")
scan()

third = Pool("third")
gc.freeze()
scan()
"""


@pytest.mark.cpython("only its collector freezes objects")
def test_frozen_objects_are_read_only_if_more_were_frozen_since_the_last_scan():
    output = subprocess.check_output([sys.executable, "-c", PROGRAM], text=True)

    assert output.splitlines() == ["['first']", "['second']", "['first', 'second', 'third']"]
