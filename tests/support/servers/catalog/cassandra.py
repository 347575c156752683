import json

from support.servers.catalog import CLASSPATH, Server
from support.servers.ports import free_port

# Cassandra uses these internals of the JDK, which Java 17 hides.
_OPENED = {
    "java.base": "java.io java.lang java.lang.reflect java.math java.net java.nio java.util java.util.concurrent "
    "java.util.concurrent.atomic jdk.internal.misc jdk.internal.ref sun.nio.ch",
    "java.rmi": "sun.rmi.registry sun.rmi.server",
    "java.management.rmi": "com.sun.jmx.remote.internal.rmi",
    "jdk.management": "com.sun.management.internal",
}
_LOGGING = """\
<configuration>
  <appender name="out" class="ch.qos.logback.core.ConsoleAppender"><encoder><pattern>%p %m%n</pattern></encoder></appender>
  <root level="WARN"><appender-ref ref="out"/></root>
</configuration>
"""


def command(run, **more):
    storage_port = free_port()
    seeds = {"class_name": "org.apache.cassandra.locator.SimpleSeedProvider"}
    settings = {
        "partitioner": "org.apache.cassandra.dht.Murmur3Partitioner",
        "endpoint_snitch": "SimpleSnitch",
        "num_tokens": 1,
        "listen_address": "127.0.0.1",
        "rpc_address": "127.0.0.1",
        "storage_port": storage_port,
        "native_transport_port": run.port,
        "seed_provider": [{**seeds, "parameters": [{"seeds": f"127.0.0.1:{storage_port}"}]}],
        "auto_snapshot": False,
        **(more or {"commitlog_sync": "periodic", "commitlog_sync_period": "10000ms"}),
    }
    # JSON is YAML.
    (run.folder / "cassandra.yaml").write_text(json.dumps(settings))
    (run.folder / "logback.xml").write_text(_LOGGING)
    properties = {
        "cassandra.config": (run.folder / "cassandra.yaml").as_uri(),
        "cassandra.storagedir": run.folder / "data",
        "cassandra-foreground": "yes",
        "cassandra.skip_wait_for_gossip_to_settle": 0,
        "cassandra.ring_delay_ms": 100,
        "logback.configurationFile": run.folder / "logback.xml",
    }
    classpath = (run.prefix / CLASSPATH).read_text().strip().split(":")
    (agent,) = [jar for jar in classpath if "/jamm-" in jar]
    return run.java(
        f"-javaagent:{agent}",
        *(f"--add-opens={module}/{name}=ALL-UNNAMED" for module, names in _OPENED.items() for name in names.split()),
        *(f"-D{name}={value}" for name, value in properties.items()),
        "org.apache.cassandra.service.CassandraDaemon",
        heap_mb=1024,
    )


SERVER = Server(
    "Cassandra 5.0", "real server", command, program=CLASSPATH, maven=["org.apache.cassandra:cassandra-all:5.0.9"]
)
