from support.servers.catalog import Server, answers

_PROGRAM = "bin/fake-gcs-server"


def _command(run):
    address = ["-scheme", "http", "-host", "127.0.0.1", "-port", run.port, "-public-host", f"127.0.0.1:{run.port}"]
    return [run.prefix / _PROGRAM, *address, "-backend", "memory", "-log-level", "error"]


SERVER = Server(
    "fake-gcs-server 1.56",
    "emulator",
    _command,
    program=_PROGRAM,
    go=["github.com/fsouza/fake-gcs-server@v1.56.1"],
    is_ready=answers("/_internal/healthcheck"),
)
