"""What counts the round trips of the embedded stores, without their knowledge."""

import threading


class SqliteProbe:
    """Transactions of all connections of a store, as SQLite itself traces them: a statement outside of one is one."""

    def __init__(self, adapter):
        self._count = 0
        for link in adapter._store.connections:
            self._watch(link)

    def count(self):
        return self._count

    def _watch(self, link):
        connected = link._connected

        def connect_and_trace(now, deadline):
            before = link._conn
            conn = connected(now, deadline)
            if conn is not before:
                conn.set_trace_callback(self._tracer())
            return conn

        link._connected = connect_and_trace
        if link._conn is not None:
            link._conn.set_trace_callback(self._tracer())

    def _tracer(self):
        inside = False

        def trace(statement):
            nonlocal inside
            word = statement.split(None, 1)[0].lower()
            if word in ("commit", "rollback"):
                inside = False
            elif not inside and word != "--":
                self._count += 1
                inside = word == "begin"

        return trace


class RedisResultsProbe:
    """What a Redis result store wrote and waited for the answer of, on its line and on the connection of its waiters."""

    def __init__(self, adapter):
        store = adapter._connection
        # A server keeps scripts until it ends; the first use of each on a new one is two round trips.
        adapter.kv.incr("warm", 1, 0.001)
        adapter.kv.compare_and_set("warm", b"?", None, None)
        self._conn = store.shared.conn
        self._asked = 0
        listener = store.mailbox.listener
        send = listener._send

        def counted(commands):
            # A question; to unsubscribe waits for nothing.
            self._asked += any(command[0] == b"MGET" for command in commands)
            send(commands)

        listener._send = counted

    def count(self):
        return self._conn.trips + self._asked


class RedisBrokerProbe:
    """What a Redis broker wrote and waited for the answer of: on its two lines, and each wait of its listeners."""

    def __init__(self, adapter):
        self._broker = adapter
        self._seen = set()

    def count(self):
        broker = self._broker
        listeners = [one for found in broker._listeners._idle.values() for one in found]
        self._seen.update(listeners, broker._listeners._waiting, filter(None, [broker.wakeups.listener]))
        waits = sum(each.conn.trips + each.waits for listener in self._seen for each in listener._waiters.values())
        return broker._shared.conn.trips + broker._maintenance.conn.trips + waits


class AmqpBrokerProbe:
    """What an AMQP broker wrote and waited for the answer of: calls on both connections, and confirms of a publish."""

    def __init__(self, adapter):
        self._count = 0
        for link in (adapter.consume_connection, adapter.publish_connection):
            self._counted(link, "exchange")
            self._counted(link, "poll_events")
        self._counted(adapter.publisher, "publish")

    def _counted(self, part, name):
        verb = getattr(part, name)

        def counted(*args, **kwargs):
            # A poll that does not wait asks for nothing.
            is_request = name != "poll_events" or (bool(args) and args[0] > 0)
            # Maintenance runs on a timer, so its requests would be charged to whichever call they coincide with.
            self._count += is_request and threading.current_thread().name != "amqp-maintenance"
            return verb(*args, **kwargs)

        setattr(part, name, counted)

    def count(self):
        return self._count
