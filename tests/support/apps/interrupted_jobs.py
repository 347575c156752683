"""An app whose command signals itself after it has sent letters and before it has removed them."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from celeriac import Celeriac

app = Celeriac("interrupted")


@app.task(ignore_result=True)
def charge(order):
    with Path("runs").open("a") as runs:
        runs.write(f"{order}\n")


def signal_at_return(frame, event, _value):
    if event == "return" and f"{frame.f_globals.get('__name__')}.{frame.f_code.co_name}" == os.environ["AFTER"]:
        sys.setprofile(None)
        os.kill(os.getpid(), int(os.environ["SIGNAL"]))


if "SIGNAL" in os.environ:
    sys.setprofile(signal_at_return)
