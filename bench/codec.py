"""What AMQP's bytes cost a client: CPU per message of Celery's shape, published in batches and consumed with its headers
decoded, by our codec and by the libraries; in one run, on one server.

    python bench/codec.py [--url amqp://guest:guest@127.0.0.1:5672/] [--messages 20000] [--rounds 3]

Without `--url` it starts a server of its own. `pika` and `amqp` (which Celery uses) are those of `.venvs/peers`.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

ROOT = Path(__file__).resolve().parents[1]
sys.path[:0] = [str(ROOT), str(ROOT / "src")]

QUEUE = "bench.codec"
BATCH = 256
PREFETCH = 2000
READ_BYTES = 256 * 1024
PEERS_PYTHON = ROOT / ".venvs" / "peers" / "bin" / "python"
CLIENTS = ("celeriac", "amqp", "pika")
BODY = b'[[2, 3], {}, {"callbacks": null, "errbacks": null, "chain": null, "chord": null}]'
REPLY_TO = "b0c1fbf7-d0b3-3da1-8652-938a555ac821"
TAKE_S = 300.0


def headers_of(task_id: str) -> dict[str, Any]:
    """All headers that Celery writes."""
    return {
        "lang": "py",
        "task": "proj.tasks.add",
        "id": task_id,
        "shadow": None,
        "eta": None,
        "expires": None,
        "group": None,
        "group_index": None,
        "retries": 0,
        "timelimit": [None, None],
        "root_id": task_id,
        "parent_id": None,
        "argsrepr": "(2, 3)",
        "kwargsrepr": "{}",
        "origin": "gen3788@client.example",
        "ignore_result": False,
        "replaced_task_nesting": 0,
        "stamped_headers": None,
        "stamps": {},
    }


def task_ids(count: int) -> list[str]:
    """Ids as long as those of Celery."""
    return [f"00000000-0000-4000-8000-{number:012d}" for number in range(count)]


def batches(items: Sequence[Any]) -> Iterator[Sequence[Any]]:
    """The items in batches."""
    for at in range(0, len(items), BATCH):
        yield items[at : at + BATCH]


def timed(work: Callable[[], None], count: int) -> float:
    """Microseconds of CPU per message."""
    began = time.process_time()
    work()
    return (time.process_time() - began) / count * 1e6


# ---------------------------------------------------------------------------------------------------------- clients


def take_celeriac(url: str, count: int) -> tuple[float, float]:
    """Our codec, behind a plain socket."""
    import socket

    from celeriac.adapters.amqp.codec import methods, replies
    from celeriac.adapters.amqp.codec.frames import Deliver, FrameParser, Method
    from celeriac.adapters.amqp.codec.publishing import publish_frames
    from celeriac.adapters.amqp.messages.tasks import decode_message, encode_message
    from celeriac.model.message import Message

    place = urlsplit(url)
    sock = socket.create_connection((place.hostname, place.port or 5672))
    parser = FrameParser()

    def hear() -> list[Any]:
        return parser.feed(sock.recv(READ_BYTES))

    def wait(kind: replies.Kind) -> Any:
        while True:
            for event in hear():
                if isinstance(event, Method) and (event.class_id, event.method_id) == kind:
                    return replies.read_method(event)

    login = f"\0{unquote(place.username or 'guest')}\0{unquote(place.password or 'guest')}".encode()
    sock.sendall(methods.PROTOCOL_HEADER)
    wait(replies.CONNECTION_START)
    sock.sendall(methods.connection_start_ok({"product": "bench"}, "PLAIN", login))
    tune = wait(replies.CONNECTION_TUNE)
    vhost = unquote(place.path[1:]) or "/"
    sock.sendall(methods.connection_tune_ok(tune.channel_max, tune.frame_max, 0) + methods.connection_open(vhost))
    wait(replies.CONNECTION_OPEN_OK)
    sock.sendall(methods.channel_open(1) + methods.queue_declare(1, QUEUE))
    wait(replies.QUEUE_DECLARE_OK)
    messages = [
        Message(
            task_id,
            "proj.tasks.add",
            QUEUE,
            json.dumps(headers_of(task_id), separators=(",", ":")).encode(),
            BODY,
            reply_to=REPLY_TO,
        )
        for task_id in task_ids(count)
    ]

    def publish() -> None:
        for batch in batches(messages):
            pieces = []
            for message in batch:
                properties, body = encode_message(message, delivery_mode=1)
                pieces.append(publish_frames(1, "", QUEUE, properties, body, tune.frame_max))
            sock.sendall(b"".join(pieces))

    def consume() -> None:
        seen = acked = 0
        while seen < count:
            for event in hear():
                if type(event) is Deliver:
                    decode_message(event.header, event.body, QUEUE)
                    seen = event.delivery_tag
            if seen - acked >= BATCH or seen == count:
                sock.sendall(methods.basic_ack(1, seen, multiple=True))
                acked = seen

    published = timed(publish, count)
    sock.sendall(methods.queue_declare_passive(1, QUEUE))
    wait(replies.QUEUE_DECLARE_OK)
    sock.sendall(methods.basic_qos(1, PREFETCH) + methods.basic_consume(1, QUEUE, "c"))
    consumed = timed(consume, count)
    sock.sendall(methods.queue_delete(1, QUEUE))
    wait(replies.QUEUE_DELETE_OK)
    sock.close()
    return published, consumed


def take_amqp(url: str, count: int) -> tuple[float, float]:
    """py-amqp."""
    import amqp  # type: ignore[import-not-found]

    place = urlsplit(url)
    connection = amqp.Connection(
        f"{place.hostname}:{place.port or 5672}",
        userid=unquote(place.username or "guest"),
        password=unquote(place.password or "guest"),
        virtual_host=unquote(place.path[1:]) or "/",
    )
    connection.connect()
    channel = connection.channel()
    channel.queue_declare(QUEUE, durable=True, auto_delete=False)
    told = [(task_id, headers_of(task_id)) for task_id in task_ids(count)]

    def publish() -> None:
        for task_id, headers in told:
            message = amqp.Message(
                BODY,
                content_type="application/json",
                content_encoding="utf-8",
                application_headers=headers,
                delivery_mode=1,
                priority=0,
                correlation_id=task_id,
                reply_to=REPLY_TO,
            )
            channel.basic_publish(message, "", QUEUE)

    seen = 0

    def heard(message: Any) -> None:
        nonlocal seen
        seen += 1
        if not seen % BATCH or seen == count:
            channel.basic_ack(message.delivery_tag, multiple=True)

    def consume() -> None:
        while seen < count:
            connection.drain_events()

    published = timed(publish, count)
    channel.queue_declare(QUEUE, passive=True)
    channel.basic_qos(0, PREFETCH, False)
    tag = channel.basic_consume(QUEUE, callback=heard)
    consumed = timed(consume, count)
    channel.basic_cancel(tag)
    channel.queue_delete(QUEUE)
    connection.close()
    return published, consumed


def take_pika(url: str, count: int) -> tuple[float, float]:
    """Pika's blocking connection."""
    import pika  # type: ignore[import-not-found]

    place = urlsplit(url)
    connection = pika.BlockingConnection(
        pika.ConnectionParameters(
            place.hostname,
            place.port or 5672,
            unquote(place.path[1:]) or "/",
            pika.PlainCredentials(unquote(place.username or "guest"), unquote(place.password or "guest")),
        )
    )
    channel = connection.channel()
    channel.queue_declare(QUEUE, durable=True)
    told = [(task_id, headers_of(task_id)) for task_id in task_ids(count)]

    def publish() -> None:
        for task_id, headers in told:
            properties = pika.BasicProperties(
                content_type="application/json",
                content_encoding="utf-8",
                headers=headers,
                delivery_mode=1,
                priority=0,
                correlation_id=task_id,
                reply_to=REPLY_TO,
            )
            channel.basic_publish("", QUEUE, BODY, properties)

    def consume() -> None:
        for seen, (method, _, _) in enumerate(channel.consume(QUEUE), start=1):
            if not seen % BATCH or seen == count:
                channel.basic_ack(method.delivery_tag, multiple=True)
            if seen == count:
                break

    published = timed(publish, count)
    channel.queue_declare(QUEUE, passive=True)
    channel.basic_qos(prefetch_count=PREFETCH)
    consumed = timed(consume, count)
    channel.cancel()
    channel.queue_delete(QUEUE)
    connection.close()
    return published, consumed


TAKERS = {"celeriac": take_celeriac, "amqp": take_amqp, "pika": take_pika}


# -------------------------------------------------------------------------------------------------------------- run


def one(client: str, url: str, count: int) -> tuple[float, float]:
    """One client's figures, in a process of its own."""
    python = sys.executable if client == "celeriac" else str(PEERS_PYTHON)
    command = [python, __file__, "--take", client, "--url", url, "--messages", str(count)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TAKE_S, check=False)
    if done.returncode:
        raise SystemExit(f"{client}: {done.stderr.strip()[-2000:]}")
    published, consumed = json.loads(done.stdout)
    return published, consumed


def main(arguments: Sequence[str] | None = None) -> None:
    """Prints the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--url")
    parser.add_argument("--messages", type=int, default=20_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--take", choices=CLIENTS, help=argparse.SUPPRESS)
    told = parser.parse_args(arguments)
    if told.take:
        print(json.dumps(TAKERS[told.take](told.url, told.messages)))
        return
    with contextlib.ExitStack() as stack:
        url = told.url
        if url is None:
            from bench.rabbit_server import rabbit_server

            server = stack.enter_context(rabbit_server(Path(stack.enter_context(tempfile.TemporaryDirectory()))))
            server.flush()
            url = server.url
        best: dict[str, tuple[float, float]] = {}
        for _ in range(told.rounds):
            for client in CLIENTS:
                found = one(client, url, told.messages)
                before = best.get(client, found)
                best[client] = (min(found[0], before[0]), min(found[1], before[1]))
    print(f"CPU per message in us, best of {told.rounds} rounds of {told.messages} messages")
    print(f"{'client':12}{'publish':>10}{'consume':>10}")
    for client, (published, consumed) in best.items():
        print(f"{client:12}{published:10.2f}{consumed:10.2f}")
    ours = best.pop("celeriac")
    shares = [min(peer[side] for peer in best.values()) / ours[side] for side in (0, 1)]
    print(f"{'factor':12}{shares[0]:10.1f}{shares[1]:10.1f}   over the better library")


if __name__ == "__main__":
    main()
