import sys
from pathlib import Path

from support.servers.catalog import Server

_SCRIPT = Path(__file__).parents[1] / "stand_ins/http_queues.py"

SERVER = Server("HTTP, in memory", "stand-in", lambda run: [sys.executable, _SCRIPT, "ironmq", run.port])
