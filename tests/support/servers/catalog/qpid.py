import json

from support.servers.catalog import CLASSPATH, Server, accepts


def _command(run):
    # Queues are created on first use, except those whose names start with "fixed".
    policy = {"pattern": "(?!fixed).*", "nodeType": "Queue", "createdOnPublish": True, "createdOnConsume": True}
    host = {"type": "DERBY", "nodeAutoCreationPolicies": [policy]}
    users = [{"name": "guest", "type": "managed", "password": "guest"}]
    port = {"port": run.port, "bindingAddress": "127.0.0.1", "authenticationProvider": "plain"}
    aliases = [{"name": kind, "type": kind} for kind in ("nameAlias", "hostnameAlias", "defaultAlias")]
    node = {"type": "JSON", "defaultVirtualHostNode": True, "virtualHostInitialConfiguration": json.dumps(host)}
    settings = {
        "name": "test",
        "modelVersion": "9.0",
        "authenticationproviders": [{"name": "plain", "type": "Plain", "secureOnlyMechanisms": [], "users": users}],
        "ports": [{"name": "amqp", **port, "virtualhostaliases": aliases}],
        "virtualhostnodes": [{"name": "default", **node}],
    }
    (initial := run.folder / "initial.json").write_text(json.dumps(settings))
    options = ["--initial-config-path", initial, "--config-property", f"qpid.work_dir={run.folder}"]
    return run.java("org.apache.qpid.server.Main", *options, heap_mb=512)


def _is_ready(run):
    return accepts(run) and b"Qpid Broker Ready" in (run.folder / "server.log").read_bytes()


SERVER = Server(
    "Qpid Broker-J 10.1",
    "real server",
    _command,
    program=CLASSPATH,
    maven=["org.apache.qpid:qpid-broker:10.1.0"],
    # This store needs a library that is not on Maven Central, so messages are kept in Derby.
    maven_excluded=[
        "org.apache.qpid:qpid-bdbstore",
        "org.apache.qpid:qpid-broker-plugins-amqp-1-0-protocol-bdb-link-store",
    ],
    is_ready=_is_ready,
)
