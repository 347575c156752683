"""Apache Kafka in KRaft mode: one shared server with short timeouts, or a private cluster with Kafka's defaults."""

import shlex
import subprocess
import tempfile
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

from support.servers.catalog import CLASSPATH, HOME, Run, Server, accepts
from support.servers.ports import free_port

_CLUSTER_ID = "Y2VsZXJpYWMtdGVzdHMtMA"
_FOR_SHORT_TESTS = {"group.initial.rebalance.delay.ms": 0, "group.min.session.timeout.ms": 500}
_START_S = 180.0


def _command(run, number, controller_ports, more, sasl_port=None):
    """Return the command of one server, which is both broker and controller. `more` overrides its settings."""
    copies = len(controller_ports)
    ports = {"PLAINTEXT": run.port, "CONTROLLER": controller_ports[number], "SASL_SSL": sasl_port}
    settings = {
        "process.roles": "broker,controller",
        "node.id": number,
        "controller.quorum.voters": ",".join(f"{n}@127.0.0.1:{port}" for n, port in enumerate(controller_ports)),
        "controller.listener.names": "CONTROLLER",
        "listeners": ",".join(f"{name}://127.0.0.1:{port}" for name, port in ports.items() if port),
        "listener.security.protocol.map": "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,SASL_SSL:SASL_SSL",
        "sasl.enabled.mechanisms": "PLAIN",
        "log.dirs": run.folder / "data",
        "log.index.size.max.bytes": 65536,
        "log.cleaner.dedupe.buffer.size": 1 << 21,
        "offsets.topic.num.partitions": 3,
        "offsets.topic.replication.factor": copies,
        "min.insync.replicas": min(2, copies),
        **more,
    }
    path = run.folder / "server.properties"
    path.write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
    formats = run.java("kafka.tools.StorageTool", "format", "--ignore-formatted", "-t", _CLUSTER_ID, "-c", path)
    serves = run.java("-Dorg.slf4j.simpleLogger.defaultLogLevel=warn", "kafka.Kafka", path, heap_mb=512)
    return ["sh", "-c", f"{shlex.join(map(str, formats))} && exec {shlex.join(map(str, serves))}"]


class Node:
    """A server of a cluster. It keeps its data and its ports when it is started again."""

    def __init__(self, run, command):
        self.run = run
        self._command = command
        self.start()

    def start(self):
        with (self.run.folder / "server.log").open("ab") as log:
            self._process = subprocess.Popen(self._command, stdout=log, stderr=log)

    def await_ready(self):
        deadline = time.monotonic() + _START_S
        while not accepts(self.run):
            if self._process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(f"Kafka did not start:\n{(self.run.folder / 'server.log').read_text()[-3000:]}")
            time.sleep(0.1)

    def kill(self):
        self._process.kill()
        self._process.wait()


@contextmanager
def cluster(size, more=(), sasl_port=None):
    """Run a cluster, and yield its nodes in the order of their ids."""
    controller_ports = [free_port() for _ in range(size)]
    with ExitStack() as stack:
        nodes = []
        for number in range(size):
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="celeriac-kafka-")))
            run = Run(HOME / "kafka", folder, free_port())
            nodes.append(Node(run, _command(run, number, controller_ports, dict(more), sasl_port)))
            stack.callback(nodes[-1].kill)
        for node in nodes:
            node.await_ready()
        yield nodes


SERVER = Server(
    "Kafka 4.3",
    "real server",
    lambda run: _command(run, 0, [free_port()], _FOR_SHORT_TESTS),
    program=CLASSPATH,
    maven=["org.apache.kafka:kafka_2.13:4.3.1", "org.slf4j:slf4j-simple:1.7.36"],
)
