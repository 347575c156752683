from pathlib import Path

from support.servers.catalog import Server

_PROGRAM = "bin/pstest"

SERVER = Server(
    "pstest 2.9",
    "emulator",
    lambda run: [run.prefix / _PROGRAM, f"127.0.0.1:{run.port}"],
    program=_PROGRAM,
    go_module=Path(__file__).parents[1] / "pstest",
)
