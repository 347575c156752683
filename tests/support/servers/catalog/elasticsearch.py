import os
import shutil
import subprocess

from support.servers.catalog import Server, answers
from support.servers.ports import free_port

_VERSION = "8.19.7"
_HOME = f"elasticsearch-{_VERSION}"
_PROGRAM = f"{_HOME}/bin/elasticsearch"
_ADD_USER_TIMEOUT_S = 60

PASSWORD = "p@ss/word"
"""The password of both users, `writer` and `reader`. A URL has to escape it."""
_ROLES = """
writer:
  indices: [{names: ["results*"], privileges: [create_index, read, write, maintenance]}]
reader:
  indices: [{names: ["results*"], privileges: [read]}]
"""


def _command(run):
    home = run.prefix / _HOME
    config = run.folder / "config"
    shutil.copytree(home / "config", config)
    # The default options write logs into the installation.
    lines = (config / "jvm.options").read_text().splitlines(keepends=True)
    (config / "jvm.options").write_text("".join(line for line in lines if "gc.log" not in line))
    (config / "roles.yml").write_text(_ROLES)
    (run.folder / "tmp").mkdir()
    java = os.path.realpath(shutil.which("java") or "java")
    variables = {
        "JAVA_HOME": java.removesuffix("/bin/java"),
        "JAVA_OPTS": "-Xms512m -Xmx512m -XX:TieredStopAtLevel=1",
        "PATH_CONF": config,
        "TMPDIR": run.folder / "tmp",
    }
    env = ["env", *(f"ES_{name}={value}" for name, value in variables.items())]
    for name in ("writer", "reader"):
        add_user = [*env, home / "bin/elasticsearch-users", "useradd", name, "-p", PASSWORD, "-r", name]
        subprocess.run(add_user, capture_output=True, timeout=_ADD_USER_TIMEOUT_S, check=True)
    user = []
    if os.geteuid() == 0:  # the server refuses to run as root
        user = ["setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups"]
        for path in (run.folder, *run.folder.rglob("*"), home / "logs"):
            shutil.chown(path, "nobody")
    settings = {
        "cluster.routing.allocation.disk.threshold_enabled": "false",
        "discovery.type": "single-node",
        "network.host": "127.0.0.1",
        "http.port": run.port,
        "transport.port": free_port(),
        "path.data": run.folder / "data",
        "path.logs": run.folder / "logs",
        "xpack.security.enabled": "true",
        "xpack.security.autoconfiguration.enabled": "false",
    }
    return [*user, *env, run.prefix / _PROGRAM, *(f"-E{name}={value}" for name, value in settings.items())]


def _is_ready(run):
    return answers("/", 401)(run) and b"indices into cluster_state" in (run.folder / "server.log").read_bytes()


SERVER = Server(
    "Elasticsearch 8.19",
    "real server",
    _command,
    program=_PROGRAM,
    # Elastic's build for the tests of plugins. It has the security module, but not the one for deletion by query.
    maven_zip=f"org.elasticsearch.distribution.integ-test-zip:elasticsearch:{_VERSION}",
    is_ready=_is_ready,
)
