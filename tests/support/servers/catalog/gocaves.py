import json
import subprocess
from pathlib import Path

from support.servers.catalog import Server

_PROGRAM = "bin/gocaves"
_MODULE = Path(__file__).parents[1] / "gocaves"
_DOWNLOAD_TIMEOUT_S = 120


def _command(run):
    download = ["go", "-C", _MODULE, "mod", "download", "-json", "github.com/couchbaselabs/gocaves"]
    found = json.loads(subprocess.check_output(download, timeout=_DOWNLOAD_TIMEOUT_S))
    return ["env", f"GOCAVES_DATA={found['Dir']}/mock/data", run.prefix / _PROGRAM, f"127.0.0.1:{run.port}"]


# The program refuses to start unless loopback is the only interface. tests/adapters/test_couchbase.py provides that.
SERVER = Server("gocaves 0.0.1-75", "emulator", _command, program=_PROGRAM, go_module=_MODULE)
