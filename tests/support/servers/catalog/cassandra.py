import sys
from pathlib import Path

from support.servers.catalog import Server

_SCRIPT = Path(__file__).parents[1] / "stand_ins/cql.py"

SERVER = Server("CQL, in memory", "stand-in", lambda run: [sys.executable, _SCRIPT, run.port])
