"""RabbitMQ servers: one that runs already, one of a test's own, and virtual hosts in them."""

from __future__ import annotations

import base64
import http.client
import json
import os
import shutil
import socket
import ssl
import subprocess
import time
import traceback
import urllib.parse
import uuid
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

from support.servers.ports import free_port
from support.servers.process import SCALE, Process, needs
from support.servers.tls import Authority
from support.waiting import eventually

HOST = "127.0.0.1"
START_S = 60.0 * SCALE
"""How long it may take to answer after its start: 6 s on an idle machine of two cores."""
PATIENT = {"timeout_s": 5.0 * SCALE, "connect_timeout": 4.0 * SCALE}
"""Options of clients whose bounds are not on trial: those that they have anyway, where nothing else takes the time."""
_HTTP_S = 20.0 * SCALE
_CLOSE_S = 2.0 * SCALE
_CTL_S = 60.0 * SCALE
_PROGRAMS = os.environ.get("CELERIAC_TEST_RABBITMQ_PATH") or "/usr/lib/rabbitmq/bin"
"""Folders in which its programs and Erlang's are looked for first. By default where Debian and Ubuntu keep the programs
themselves; those in the path become another user first."""


class RabbitError(RuntimeError):
    """The management interface refused; the text has its answer."""


class Rabbit:
    """What one can ask of a running server. The management interface is asked, over HTTP.

    Its counts of messages, connections and consumers are up to 5 s old; what it is told to do is done at its answer.
    """

    def __init__(self, port: int, management_port: int, user: str = "guest", password: str = "guest") -> None:
        self.port = port
        self.management_port = management_port
        self.user = user
        self.password = password
        self.scheme = "amqp"

    def url(self, vhost: str = "/", user: str = "", password: str = "", port: int = 0, **parameters: object) -> str:
        """The address of a virtual host, as `user` or as the one who may do everything; `port` is that of a proxy."""
        login = f"{user or self.user}:{password or (user and 'secret') or self.password}"
        path = "" if vhost == "/" else urllib.parse.quote(vhost, safe="")
        query = "&".join(f"{name}={value}" for name, value in parameters.items())
        return f"{self.scheme}://{login}@{HOST}:{port or self.port}/{path}" + (f"?{query}" if query else "")

    @property
    def management_url(self) -> str:
        """The address of the management interface."""
        return f"http://{self.user}:{self.password}@{HOST}:{self.management_port}"

    def answers(self) -> bool:
        """Whether it lives."""
        try:
            self.http("GET", "whoami")
        except (OSError, RabbitError, http.client.HTTPException):
            return False
        return True

    def is_version_3(self) -> bool:
        """Return whether this is RabbitMQ 3."""
        # From its greeting: the overview of a server that has just started may be an error.
        with socket.create_connection((HOST, self.port), timeout=_HTTP_S) as sock, sock.makefile("rb") as said:
            sock.sendall(b"AMQP\0\0\x09\x01")
            greeting = said.read(int.from_bytes(said.read(7)[3:], "big"))
        return greeting.partition(b"\x07versionS")[2][4:].startswith(b"3.")

    def http(self, method: str, path: str, content: object = None, *, headers: Mapping[str, str] | None = None) -> Any:
        """What the management interface gives for a path behind ``/api/``, such as ``http("GET", "queues")``, or None.

        :raises RabbitError: it refused
        """
        login = base64.b64encode(f"{self.user}:{self.password}".encode()).decode()
        connection = http.client.HTTPConnection(HOST, self.management_port, timeout=_HTTP_S)
        try:
            connection.request(
                method,
                f"/api/{path}",
                None if content is None else json.dumps(content),
                {"Authorization": f"Basic {login}", "Content-Type": "application/json", **(headers or {})},
            )
            answer = connection.getresponse()
            body = answer.read()
        finally:
            connection.close()
        if answer.status >= 300:
            raise RabbitError(f"{method} {path}: {answer.status} {body.decode(errors='replace')}")
        return json.loads(body) if body else None

    def make_vhost(self, name: str = "") -> Vhost:
        """An empty virtual host, with a name of its own unless told."""
        vhost = Vhost(self, name or f"t-{uuid.uuid4().hex[:12]}")
        self.http("PUT", f"vhosts/{vhost.quoted}")
        self.allow(self.user, vhost.name)
        return vhost

    def drop_vhost(self, name: str) -> None:
        """Forget a virtual host, its queues and its connections. Idempotent.

        First whoever declares is gone, then the queues one by one: of a virtual host that is deleted while a quorum
        queue in it is being made, RabbitMQ may lose, until its next start, what dead-letters at least once.
        """
        vhost = Vhost(self, name)
        with suppress(RabbitError):
            vhost.disconnect()
            for each in vhost.names():
                with suppress(RabbitError):
                    vhost.delete(each)
            self.http("DELETE", f"vhosts/{vhost.quoted}")

    def make_user(self, name: str, password: str = "secret", tags: str = "") -> None:
        """A user without any right: `allow` gives some."""
        self.http("PUT", f"users/{_quoted(name)}", {"password": password, "tags": tags})

    def drop_user(self, name: str) -> None:
        """Forget a user. Idempotent."""
        with suppress(RabbitError):
            self.http("DELETE", f"users/{_quoted(name)}")

    def allow(self, user: str, vhost: str, configure: str = ".*", write: str = ".*", read: str = ".*") -> None:
        """Give a user rights in a virtual host, as patterns of names."""
        rights = {"configure": configure, "write": write, "read": read}
        self.http("PUT", f"permissions/{_quoted(vhost)}/{_quoted(user)}", rights)


class Message(NamedTuple):
    """One that lies in a queue, as an outsider sees it."""

    body: bytes
    properties: dict[str, Any]
    """By their names in the protocol; ``headers`` is one of them."""
    exchange: str
    routing_key: str
    redelivered: bool


class Vhost:
    """A virtual host of a server, looked at and changed from outside."""

    def __init__(self, server: Rabbit, name: str) -> None:
        self.server = server
        self.name = name

    @property
    def quoted(self) -> str:
        """The name, as paths of the management interface have it."""
        return _quoted(self.name)

    def url(self, **kwargs: Any) -> str:
        """Its address; the arguments are those of `Rabbit.url`."""
        return self.server.url(self.name, **kwargs)

    def drop(self) -> None:
        """Forget it. Idempotent."""
        self.server.drop_vhost(self.name)

    def names(self, kind: str = "queues") -> set[str]:
        """The names of its queues or exchanges, those of the server itself left out."""
        found = self.server.http("GET", f"{kind}/{self.quoted}?columns=name")
        return {each["name"] for each in found if each["name"] and not each["name"].startswith("amq.rabbitmq.")}

    def declare(self, queue: str, *, durable: bool = True, auto_delete: bool = False, **arguments: object) -> None:
        """Make a queue; underscores in the names of arguments stand for ``-``: ``x_max_priority=10``."""
        content = {
            "durable": durable,
            "auto_delete": auto_delete,
            "arguments": {name.replace("_", "-"): value for name, value in arguments.items()},
        }
        self.server.http("PUT", f"queues/{self.quoted}/{_quoted(queue)}", content)

    def queue(self, name: str) -> dict[str, Any]:
        """What is known of a queue: ``durable``, ``arguments``, ``type``; counts are up to 5 s old.

        :raises RabbitError: there is none
        """
        found: dict[str, Any] = self.server.http("GET", f"queues/{self.quoted}/{_quoted(name)}")
        return found

    def filled_in(self, arguments: Mapping[str, object]) -> dict[str, object]:
        """What a queue has that was declared with these: RabbitMQ 4 writes its type down."""
        return dict(arguments) if self.server.is_version_3() else {"x-queue-type": "classic", **arguments}

    def bindings(self, queue: str) -> list[dict[str, Any]]:
        """All bindings of a queue: ``source``, ``routing_key``, ``arguments``."""
        found: list[dict[str, Any]] = self.server.http("GET", f"queues/{self.quoted}/{_quoted(queue)}/bindings")
        return found

    def delete(self, queue: str) -> None:
        """Delete a queue with what lies in it."""
        self.server.http("DELETE", f"queues/{self.quoted}/{_quoted(queue)}")

    def put(
        self,
        routing_key: str,
        body: bytes,
        properties: Mapping[str, Any] | None = None,
        exchange: str = "amq.default",
    ) -> bool:
        """Publish, by default to the queue named `routing_key`; whether it came to a queue."""
        content = {
            "properties": dict(properties or {}),
            "routing_key": routing_key,
            "payload": base64.b64encode(body).decode(),
            "payload_encoding": "base64",
        }
        answer = self.server.http("POST", f"exchanges/{self.quoted}/{_quoted(exchange)}/publish", content)
        return bool(answer["routed"])

    def look(self, queue: str, limit: int = 1000) -> list[Message]:
        """The messages that lie ready in a queue, which keep their places but come ``redelivered`` afterwards."""
        return self._get(queue, limit, "ack_requeue_true")

    def take(self, queue: str, limit: int = 1000) -> list[Message]:
        """The messages that lie ready in a queue, which are gone from it."""
        return self._get(queue, limit, "ack_requeue_false")

    def connections(self) -> list[dict[str, Any]]:
        """The connections of clients: ``name``, ``client_properties``; known up to 5 s after they came."""
        found: list[dict[str, Any]] = self.server.http("GET", f"vhosts/{self.quoted}/connections")
        return found

    def close_connections(self, reason: str = "closed by a test") -> int:
        """Close all connections that are known, as an administrator does; how many."""
        closed = 0
        for each in self.connections():
            with suppress(RabbitError):
                self.server.http("DELETE", f"connections/{_quoted(each['name'])}", headers={"X-Reason": reason})
                closed += 1
        return closed

    def disconnect(self) -> None:
        """Close all connections until there is none.

        After a restart the server may list connections that no longer exist, so one that was closed is waited for only
        briefly.
        """
        ends_at = time.monotonic() + _HTTP_S
        seen_at: dict[str, float] = {}
        while (now := time.monotonic()) < ends_at:
            if all(now - seen_at.setdefault(each["name"], now) > _CLOSE_S for each in self.connections()):
                return
            self.close_connections()
            time.sleep(0.05)

    def _get(self, queue: str, limit: int, mode: str) -> list[Message]:
        wish = {"count": limit, "ackmode": mode, "encoding": "base64"}
        found = self.server.http("POST", f"queues/{self.quoted}/{_quoted(queue)}/get", wish)
        return [
            Message(
                base64.b64decode(each["payload"]),
                each["properties"] if isinstance(each["properties"], dict) else {},
                each["exchange"],
                each["routing_key"],
                each["redelivered"],
            )
            for each in found
        ]


class RabbitServer(Process, Rabbit):
    """One RabbitMQ on free ports, which it keeps, with its node name and what it stores, through restarts.

    Starting takes some seconds and 140 MB. It has a port mapper of its own, so that node names never meet.

    :param options: lines of its configuration, such as ``{"consumer_timeout": 6000}``
    :param advanced: Erlang terms for what has no line, such as ``[{rabbit, [{channel_tick_interval, 1000}]}].``
    :param plugins: beside the management interface
    :param tls: speak TLS alone, with a certificate of this authority; clients must show one, too, if `client_certs`
    """

    def __init__(
        self,
        folder: Path,
        options: Mapping[str, object] | None = None,
        *,
        advanced: str = "",
        plugins: Sequence[str] = (),
        tls: Authority | None = None,
        client_certs: bool = False,
    ) -> None:
        server = program("rabbitmq-server")
        Rabbit.__init__(self, free_port(), free_port())
        self.tls = tls
        self.node = f"rabbit-{uuid.uuid4().hex[:8]}@localhost"
        lines: dict[str, object] = {
            "listeners.tcp.default": f"{HOST}:{self.port}",
            "management.tcp.ip": HOST,
            "management.tcp.port": self.management_port,
            "log.file.level": "info",
            # The disk of a test machine may be small; tests of that alarm set their own.
            "disk_free_limit.absolute": "10MB",
        }
        if tls is not None:
            certificate = tls.certificate("server")
            self.scheme = "amqps"
            del lines["listeners.tcp.default"]
            lines |= {
                "listeners.tcp": "none",
                "listeners.ssl.default": f"{HOST}:{self.port}",
                "ssl_options.cacertfile": tls.cert,
                "ssl_options.certfile": certificate.cert,
                "ssl_options.keyfile": certificate.key,
                "ssl_options.verify": "verify_peer" if client_certs else "verify_none",
                "ssl_options.fail_if_no_peer_cert": "true" if client_certs else "false",
            }
        lines |= dict(options or {})
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "rabbitmq.conf").write_text("".join(f"{name} = {value}\n" for name, value in lines.items()))
        (folder / "advanced.config").write_text(advanced or "[].\n")
        (folder / "plugins").write_text(f"[{','.join(['rabbitmq_management', *plugins])}].\n")
        self._epmd_port = free_port()
        epmd = [program("epmd"), "-address", HOST, "-port", str(self._epmd_port)]
        self._epmd = Process(folder, "epmd", epmd, self._mapper_answers)
        Process.__init__(self, folder, "rabbitmq", [server], self._ready)
        self.environment = self._environment(folder)
        self.start_s = START_S

    def start(self, wait: bool = True) -> None:
        """Start it, and return when it answers."""
        self._epmd.start()
        super().start(wait)

    def kill(self) -> None:
        """End it at once. Idempotent."""
        super().kill()
        # In the making there may be none yet.
        if hasattr(self, "_epmd"):
            self._epmd.kill()

    def stop(self) -> None:
        """Ask it to end, as an administrator does. Idempotent."""
        super().stop()
        self._epmd.kill()

    def restart(self, kill: bool = False) -> None:
        """End it and start it again with what it stored; with `kill`, as if it had crashed."""
        if kill:
            self.kill()
        else:
            self.stop()
        self.start()

    def ctl(self, *words: str) -> str:
        """What an administrator's command prints, such as ``ctl("set_vm_memory_high_watermark", "0.4")``; takes 1 s."""
        done = subprocess.run(
            [program("rabbitmqctl"), "-n", self.node, *words],
            env=self.environment,
            cwd=self.folder,
            capture_output=True,
            text=True,
            timeout=_CTL_S,
            check=False,
        )
        if done.returncode:
            raise RabbitError(f"rabbitmqctl {' '.join(words)}: {done.stdout}{done.stderr}")
        return done.stdout

    def evaluate(self, terms: str) -> str:
        """What the node gives for Erlang terms, such as ``rabbit_alarm:get_alarms().``; takes no time."""
        cookie = (self.folder / ".erlang.cookie").read_text().strip()
        done = subprocess.run(
            [program("erl_call"), "-c", cookie, "-sname", self.node, "-e"],
            env=self.environment,
            input=f"{terms}\n",
            capture_output=True,
            text=True,
            timeout=_CTL_S,
            check=False,
        )
        if done.returncode or not done.stdout.startswith("{ok, "):
            raise RabbitError(f"{terms}: {done.stdout}{done.stderr}")
        return done.stdout.removeprefix("{ok, ").removesuffix("}")

    def alarms(self) -> str:
        """What it is short of."""
        return self.evaluate("rabbit_alarm:get_alarms().")

    @contextmanager
    def short_of_memory(self) -> Iterator[None]:
        """For a while it takes nothing from who publishes."""
        self.evaluate("vm_memory_monitor:set_vm_memory_high_watermark(0.00001).")
        try:
            eventually(lambda: "memory" in self.alarms(), 20)
            yield
        finally:
            self.evaluate("vm_memory_monitor:set_vm_memory_high_watermark(0.6).")

    def orphan(self, vhost: str, queue: str) -> None:
        """Leave an empty quorum queue as a server does that died while it made it: it is there, and nobody leads it."""
        self.evaluate(
            f'{{ok, Q}} = rabbit_amqqueue:lookup(rabbit_misc:r(<<"{vhost}">>, queue, <<"{queue}">>)), '
            "ok = ra:force_delete_server(quorum_queues, amqqueue:get_pid(Q)), "
            f'{{[_], []}} = rabbit_quorum_queue:recover(<<"{vhost}">>, [Q]).'
        )

    def _environment(self, folder: Path) -> dict[str, str]:
        ours = {name: value for name, value in os.environ.items() if not name.startswith(("RABBITMQ_", "ERL_"))}
        return {
            **ours,
            "PATH": os.pathsep.join([_PROGRAMS, *os.get_exec_path()]),
            # The cookie, which nodes and their administrator share, is made there.
            "HOME": str(folder),
            "ERL_EPMD_PORT": str(self._epmd_port),
            "RABBITMQ_NODENAME": self.node,
            "RABBITMQ_DIST_PORT": str(free_port()),
            "RABBITMQ_CONFIG_FILE": str(folder / "rabbitmq.conf"),
            "RABBITMQ_ADVANCED_CONFIG_FILE": str(folder / "advanced.config"),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(folder / "plugins"),
            "RABBITMQ_CONF_ENV_FILE": str(folder / "none"),
            "RABBITMQ_MNESIA_BASE": str(folder / "data"),
            "RABBITMQ_LOG_BASE": str(folder / "log"),
            "RABBITMQ_GENERATED_CONFIG_DIR": str(folder / "generated"),
            # Else the first threads of all servers are bound to the same processor, and the others have nothing to do.
            "RABBITMQ_SCHEDULER_BIND_TYPE": "u",
            # One scheduler needs less processor time for the same work, and tests share the processors.
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "+S 1:1",
            # The script then becomes the server: whom we signal is the server itself.
            "RUNNING_UNDER_SYSTEMD": "true",
        }

    def _ready(self) -> None:
        with self._connected() as sock:
            sock.sendall(b"AMQP\0\0\x09\x01")
            if sock.recv(1) != b"\x01":
                raise RabbitError("no AMQP")
        self.http("GET", "whoami")

    def _connected(self) -> socket.socket:
        plain = socket.create_connection((HOST, self.port), timeout=2)
        if self.tls is None:
            return plain
        own = self.tls.certificate("client")
        context = ssl.create_default_context(cafile=str(self.tls.cert))
        context.load_cert_chain(own.cert, own.key)
        try:
            return context.wrap_socket(plain, server_hostname=HOST)
        except BaseException as exc:
            plain.close()
            # A reset at this very moment leaves an encrypted socket that only the frames of the fault know.
            with warnings.catch_warnings():
                warnings.simplefilter("ignore", ResourceWarning)
                traceback.clear_frames(exc.__traceback__)
            raise

    def _mapper_answers(self) -> None:
        socket.create_connection((HOST, self._epmd_port), timeout=1).close()


def running() -> Rabbit | None:
    """The server that the environment names for tests, if it does, by CELERIAC_TEST_RABBITMQ and, for its management
    interface, CELERIAC_TEST_RABBITMQ_MANAGEMENT."""
    given = os.environ.get("CELERIAC_TEST_RABBITMQ")
    if not given:
        return None
    amqp = urllib.parse.urlsplit(given)
    management = urllib.parse.urlsplit(os.environ["CELERIAC_TEST_RABBITMQ_MANAGEMENT"])
    assert amqp.hostname == management.hostname == HOST, "tests use a RabbitMQ on this machine"
    return Rabbit(
        amqp.port or 5672, management.port or 15672, management.username or "guest", management.password or "guest"
    )


def is_installed() -> bool:
    """Whether a server can be had at all."""
    return running() is not None or any(shutil.which("rabbitmq-server", path=path) for path in (_PROGRAMS, None))


def program(name: str) -> str:
    """The path of one of its programs; without it, as `needs`."""
    return shutil.which(name, path=_PROGRAMS) or needs(name)


def _quoted(name: str) -> str:
    return urllib.parse.quote(name, safe="")
