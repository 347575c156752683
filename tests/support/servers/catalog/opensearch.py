import os
import shutil

from support.servers.catalog import Server, answers
from support.servers.ports import free_port

_PROGRAM = "libexec/opensearch/bin/opensearch"


def _command(run):
    home, config = run.prefix / "libexec/opensearch", run.folder / "config"
    (home / "plugins").mkdir(exist_ok=True)
    shutil.copytree(home / "config", config)
    # The default options write logs into the installation.
    lines = (config / "jvm.options").read_text().splitlines(keepends=True)
    (config / "jvm.options").write_text("".join(line for line in lines if "logs/" not in line))
    user = []
    if os.geteuid() == 0:  # the server refuses to run as root
        user = ["setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups"]
        for folder in (run.folder, config):
            shutil.chown(folder, "nobody")
    variables = {
        "JAVA_HOME": run.prefix / "lib/jvm",
        "JAVA_OPTS": "-Xms384m -Xmx384m -XX:TieredStopAtLevel=1",
        "PATH_CONF": config,
        "TMPDIR": run.folder,
    }
    settings = {
        "cluster.routing.allocation.disk.threshold_enabled": "false",
        "discovery.type": "single-node",
        "network.host": "127.0.0.1",
        "http.port": run.port,
        "transport.port": free_port(),
        "path.data": run.folder / "data",
        "path.logs": run.folder / "logs",
    }
    return [
        *(*user, "env", *(f"OPENSEARCH_{name}={value}" for name, value in variables.items())),
        *(run.prefix / _PROGRAM, *(f"-E{name}={value}" for name, value in settings.items())),
    ]


SERVER = Server(
    "OpenSearch 3.5",
    "real server",
    _command,
    program=_PROGRAM,
    conda=["opensearch=3.5.0"],
    is_ready=answers("/_cluster/health?wait_for_status=yellow"),
)
