"""The app that chaos test workers run: ``celeriac -A celeriac_conformance.chaos.app worker``."""

from __future__ import annotations

import json
import os
import sys

from celeriac._core.system.processes import die_with_parent
from celeriac_conformance.chaos.tasks import CONFIG_VARIABLE, make_app

_CHILD_ENTRY_POINT = "celeriac.cli.spawned"
"""Only a child started by exec has imported this module. Its parent is the worker's main process."""

_config = json.loads(os.environ[CONFIG_VARIABLE])
if _CHILD_ENTRY_POINT not in sys.modules:
    # This is the main process, and its children exit with it. Tying it to the chaos process means that killing the
    # test leaves no workers behind, not even one that was still starting.
    die_with_parent(_config["parent"])

app = make_app(_config["url"], _config["queue"], _config["folder"], _config["settings"], _config["workload"])
