"""What a client does, written once for both packages. `side` has `app`, `package` and `errors` of one of them."""

import datetime as dt
import decimal
import importlib
import time
import traceback
import uuid
from unittest import mock

import jobs  # also so that its exceptions are known here

WITHIN_S = 25 * jobs.SCALE
ANSWER_S = 5 * jobs.SCALE
"""For workers that are asked by name: who asks hears them at once."""


def _task(side, name):
    return side.app.tasks[f"jobs.{name}"]


def call(side, task, args=(), kwargs=None, options=None, within_s=WITHIN_S):
    """Send and wait; the result."""
    return send_to(side, task, args, kwargs, options).get(timeout=within_s)


def send_to(side, task, args=(), kwargs=None, options=None):
    return _task(side, task).apply_async(tuple(args), kwargs or {}, **(options or {}))


def send(side, task, args=(), kwargs=None, options=None):
    """Send; the id."""
    return send_to(side, task, args, kwargs, options).id


def send_many(side, task, count, first=0, rest=()):
    """Send a row of tasks, each with its number."""
    return [send_to(side, task, (number, *rest)).id for number in range(first, first + count)]


def send_same(side, task, args, count, options=None):
    """Send the same so many times; the ids."""
    return [send(side, task, args, None, options) for _ in range(count)]


def by_name(side, task, args=(), options=None):
    """Send by name, as a client does that has no tasks of its own."""
    return side.app.send_task(f"jobs.{task}", list(args), **(options or {})).get(timeout=WITHIN_S)


def first_protocol(side, args):
    """A call and a chain, written as workers of Celery 3 read them; both results."""
    add = _task(side, "add")
    side.app.conf.task_protocol = 1
    try:
        sent = (add.apply_async(args), side.package.chain(add.s(*args), add.s(10), add.s(100))())
    finally:
        side.app.conf.task_protocol = 2
    return [handle.get(timeout=WITHIN_S) for handle in sent]


def result(side, task_id, within_s=WITHIN_S):
    """Wait for the result of an id that another client has."""
    return side.app.AsyncResult(task_id).get(timeout=within_s)


def state(side, task_id):
    """The state now, and what is stored beside it, made plain."""
    handle = side.app.AsyncResult(task_id)
    # The state first: what is stored beside it is not older then.
    now, info = handle.state, handle.info
    return {"state": now, "info": _seen(side, info) if isinstance(info, BaseException) else info}


def state_becomes(side, task_id, wanted, within_s=WITHIN_S):
    """Wait for one state."""
    ends_at = time.monotonic() + within_s
    while (seen := state(side, task_id))["state"] != wanted:
        if time.monotonic() > ends_at:
            raise TimeoutError(f"still {seen}")
        time.sleep(0.02)
    return seen


def _seen(side, exc):
    known = {name: getattr(side.errors, name) for name in dir(side.errors)}
    bases = {name for name, kind in known.items() if isinstance(kind, type) and isinstance(exc, kind)}
    return {
        "type": type(exc).__name__,
        "args": list(exc.args),
        "is": sorted(bases),
        "builtin": type(exc).__module__ == "builtins",
        "module": type(exc).__module__,
    }


def ending(side, task, args=(), options=None, within_s=WITHIN_S):
    """Send; how it ended: the state, the exception as this client gets it, whether there is a traceback."""
    handle = send_to(side, task, args, None, options)
    return ending_of(side, handle.id, within_s)


def ending_of(side, task_id, within_s=WITHIN_S):
    handle = side.app.AsyncResult(task_id)
    try:
        gave = handle.get(timeout=within_s)
    except Exception as exc:
        if not handle.ready():
            raise
        return {"state": handle.state, "traceback": bool(handle.traceback), **_seen(side, exc)}
    return {"state": handle.state, "gave": gave}


def remote_frames(side, enabled):
    """The functions of `jobs` in the traceback of the exception that `get` raises."""
    side.app.conf.task_remote_tracebacks = enabled
    try:
        send_to(side, "fail", ["builtins", "KeyError", ["k"]], None, None).get(timeout=WITHIN_S)
    except KeyError as exc:
        return [frame.name for frame in traceback.extract_tb(exc.__traceback__) if frame.filename.endswith("jobs.py")]
    finally:
        side.app.conf.task_remote_tracebacks = False


def typed_values(side):
    """Values of the types that JSON does not have, there and back."""
    values = [
        dt.datetime(2026, 1, 2, 3, 4, 5, 678901, tzinfo=dt.timezone.utc),
        dt.date(2026, 2, 3),
        dt.time(4, 5, 6),
        decimal.Decimal("12.340"),
        uuid.UUID("12345678123456781234567812345678"),
        b"text",
        b"\xff\x00\xfe",
    ]
    there = _task(side, "types_of").delay(values).get(timeout=WITHIN_S)
    back = _task(side, "same").delay(values).get(timeout=WITHIN_S)
    return {"there": there, "same": back == values, "back": [repr(value) for value in back]}


def large_values(side):
    """The large values that do not come back from a worker as they do from JSON with Celery's typed values."""
    text, rows = "Ünïcødé 🥕\n" * 3000, [{"name": f"Zoë {n}", "score": n / 7, "id": 2**70 + n} for n in range(500)]
    odd = [dt.date(2026, 2, 3), decimal.Decimal("12.340"), uuid.UUID(int=1), b"\xff", float("nan"), float("-inf")]
    cases = [({"a": [text]},) * 2, (rows, rows), ([text, odd],) * 2, ([rows, odd],) * 2, ([text, "\ud800"],) * 2]
    cases.append(([text, {1: 1e16, None: 2}], [text, {"1": 1e16, "null": 2}]))
    back = [_task(side, "same").delay(sent).get(timeout=WITHIN_S) for sent, _ in cases]
    return [index for index, (_, expected) in enumerate(cases) if repr(back[index]) != repr(expected)]


def eta(side, seconds):
    """How much later than asked for it ran."""
    due = time.time() + seconds
    return _task(side, "when").apply_async(countdown=seconds).get(timeout=WITHIN_S) - due


def eta_as_date(side, seconds, hours_east):
    """The same with a date in some zone."""
    zone = dt.timezone(dt.timedelta(hours=hours_east))
    due = dt.datetime.now(zone) + dt.timedelta(seconds=seconds)
    return _task(side, "when").apply_async(eta=due).get(timeout=WITHIN_S) - due.timestamp()


def _chain(side, *steps):
    return side.package.chain(*steps)


def chain(side):
    """Three steps; all results and ids."""
    add = _task(side, "add")
    last = _chain(side, add.s(1, 2), add.s(10), add.si(5, 6) | add.s(100)).apply_async()
    value = last.get(timeout=WITHIN_S)
    parents, handle = [], last.parent
    while handle is not None:
        parents.append(handle.get(timeout=WITHIN_S))
        handle = handle.parent
    return {"value": value, "before": parents}


def chain_that_fails(side):
    """The second of three fails."""
    add, fail = _task(side, "add"), _task(side, "fail")
    last = _chain(side, add.s(1, 2), fail.si("builtins", "ValueError", ["in the middle"]), add.s(1)).apply_async()
    return [ending_of(side, last.id), ending_of(side, last.parent.id), ending_of(side, last.parent.parent.id)]


def chain_facts(side):
    """What the steps know of one another."""
    about = _task(side, "about")
    last = _chain(side, about.si(), about.si()).apply_async()
    second = last.get(timeout=WITHIN_S)
    return {"ids": [last.parent.id, last.id], "first": last.parent.get(timeout=WITHIN_S), "second": second}


def group(side):
    """A flat group and one with a chain in it."""
    add = _task(side, "add")
    flat = side.package.group(add.s(number, 1) for number in range(5)).apply_async()
    mixed = side.package.group(add.s(1, 1), _chain(side, add.s(2, 2), add.s(3))).apply_async()
    return [flat.get(timeout=WITHIN_S), mixed.get(timeout=WITHIN_S)]


def group_after_chain(side):
    """A group as the last step of a chain."""
    add = _task(side, "add")
    return _chain(side, add.s(1, 2), side.package.group(add.s(10), add.s(20))).apply_async().get(timeout=WITHIN_S)


def saved_group(side):
    """A group saved; its id."""
    add = _task(side, "add")
    made = side.package.group(add.s(number, number) for number in range(3)).apply_async()
    made.save()
    return made.id


def restored_group(side, task_id):
    """A group that another client saved."""
    return side.app.GroupResult.restore(task_id).get(timeout=WITHIN_S)


def link(side, file):
    """A callback that gets the result."""
    handle = _task(side, "same").apply_async(("linked",), link=_task(side, "noted").s(file))
    handle.get(timeout=WITHIN_S)
    return handle.id


def links(side):
    """Two callbacks; how the children that the client sees ended."""
    add = _task(side, "add")
    handle = add.apply_async((1, 2), link=[add.s(10), add.s(20)])
    handle.get(timeout=WITHIN_S)
    found = []
    for child in side.app.AsyncResult(handle.id).children:
        members = getattr(child, "results", None) or [child]
        found += [member.get(timeout=WITHIN_S) for member in members]
    return sorted(found)


def link_error(side, errback, registered=True):
    """A task that fails, with an errback."""
    back = _task(side, errback).s() if registered else side.package.signature(f"jobs.{errback}")
    return _task(side, "fail").apply_async(("builtins", "ValueError", ["for the errback"]), link_error=back).id


def chord(side, count=4):
    """A header of some tasks and a body."""
    add, xsum = _task(side, "add"), _task(side, "xsum")
    return side.package.chord([add.s(number, 1) for number in range(count)])(xsum.s()).get(timeout=WITHIN_S)


def chord_with_chain(side):
    """A header with a chain in it, then two more steps."""
    add, xsum = _task(side, "add"), _task(side, "xsum")
    header = side.package.group(add.s(1, 1), _chain(side, add.s(2, 2), add.s(3)))
    return _chain(side, header, xsum.s(), add.s(1000)).apply_async().get(timeout=WITHIN_S)


def chord_order(side, count=8):
    """The list that the body gets."""
    same = _task(side, "same")
    return side.package.chord([same.s(number) for number in range(count)])(same.s()).get(timeout=WITHIN_S)


def chord_that_fails(side):
    """One part of the header fails."""
    add, fail, xsum = _task(side, "add"), _task(side, "fail"), _task(side, "xsum")
    header = [add.s(1, 1), fail.s("builtins", "ValueError", ["a part"])]
    return ending_of(side, side.package.chord(header)(xsum.s()).id)


def chord_over(side, queues, count):
    """A header spread over queues."""
    same, xsum = _task(side, "same"), _task(side, "xsum")
    header = [same.s(number).set(queue=queues[number % len(queues)]) for number in range(count)]
    return side.package.chord(header)(xsum.s()).get(timeout=WITHIN_S)


def stamped(side):
    """A stamp on its way."""
    signature = _task(side, "stamps").si()
    signature.stamp(customer="c7")
    return signature.apply_async().get(timeout=WITHIN_S)


def children(side):
    """A task that calls another: the child as its client sees it."""
    handle = _task(side, "spawn").delay(4, 5)
    child = handle.get(timeout=WITHIN_S)
    seen = side.app.AsyncResult(handle.id).children
    return {"child": child, "seen": [one.id for one in seen], "value": seen[0].get(timeout=WITHIN_S)}


def revoke(side, task_id, terminate=False):
    """Revoke by remote control."""
    if terminate:
        side.app.control.revoke(task_id, terminate=True, signal="SIGTERM")
    else:
        side.app.control.revoke(task_id)


def inspect(side, command, destination=None, arguments=None, timeout=ANSWER_S):
    """What the workers answer. With a destination it returns as soon as they have."""
    asked = side.app.control.inspect(destination=destination, timeout=timeout)
    return getattr(asked, command)(**(arguments or {}))


def query_task(side, ids, destination=None):
    return side.app.control.inspect(destination=destination, timeout=ANSWER_S).query_task(*ids)


def command(side, name, arguments=None, destination=None, timeout=ANSWER_S):
    """Any command of remote control, with its replies."""
    return side.app.control.broadcast(
        name, arguments=arguments or {}, destination=destination, reply=True, timeout=timeout
    )


def revoke_stamps(side, headers, destination):
    """Celeriac sends this command only as its compatibility package does, which this program does not import."""
    control = side.app.control
    if not type(control).__module__.startswith("celeriac."):
        return command(side, "revoke_by_stamped_headers", {"headers": headers}, destination)

    with mock.patch("celeriac._core.control.commands.is_tolerant", return_value=True):
        return command(side, "revoke_by_stamped_headers", {"headers": headers}, destination)


def forget(side, task_id):
    side.app.AsyncResult(task_id).forget()


def raises(side, module, name, args):
    """That this exception can be made here at all; what it says."""
    return str(getattr(importlib.import_module(module), name)(*args))


def tell(side, name, arguments=None, destination=None):
    """A command without replies."""
    side.app.control.broadcast(name, arguments=arguments or {}, destination=destination)


def send_stamped(side, customer):
    """A stamped task; its id."""
    signature = _task(side, "add").si(1, 2)
    signature.stamp(customer=customer)
    return signature.apply_async(countdown=1).id


def nested_canvas(side):
    """Chords and groups in one another; each with what it gives."""
    add, same, xsum = _task(side, "add"), _task(side, "same"), _task(side, "xsum")
    chord, group = side.package.chord, side.package.group
    made = {
        "chord in chord": chord(
            [chord([same.s(1), same.s(2)], xsum.s()), chord([same.s(3), same.s(4)], xsum.s())], xsum.s()
        ),
        "chord in group": group(chord([same.s(1), same.s(2)], xsum.s()), add.s(5, 5)),
        "one part": chord([same.s(7)], xsum.s()),
        "chain of group and group": _chain(side, group(same.s(1), same.s(2)), group(xsum.s(), same.s())),
        "groups and tasks by turns": _chain(
            side, group(same.s(1), same.s(2)), xsum.s(), group(add.s(1), add.s(2)), xsum.s(), add.s(7)
        ),
        "group behind a task in header": chord(
            [same.s(1), _chain(side, same.s(2), group(add.s(1), add.s(2)))], same.s()
        ),
        "map in header": chord([add.starmap([(1, 1), (2, 2)]), add.starmap([(1, 2)])], same.s()),
    }
    return {name: canvas.apply_async().get(timeout=WITHIN_S) for name, canvas in made.items()}


def groups_in_header(side):
    """Groups within a header are a part of it."""
    same, group = _task(side, "same"), side.package.group
    header = [same.s(1), group(same.s(2), same.s(3)), same.s(4)]
    return side.package.chord(header)(same.s()).get(timeout=WITHIN_S)


def replaced(side):
    """Tasks that replace themselves, in all places."""
    add, same, xsum, swap = (_task(side, name) for name in ("add", "same", "xsum", "swap"))
    made = {kind: swap.s(1, kind) for kind in ("task", "chain", "group")}
    made["in chain"] = _chain(side, swap.s(1, "task"), add.s(1))
    made["in header"] = side.package.chord([swap.s(1, "task"), same.s(1)], xsum.s())
    return {name: canvas.apply_async().get(timeout=WITHIN_S) for name, canvas in made.items()}


def mapped(side):
    """One task over many items."""
    add = _task(side, "add")
    results = add.starmap([(1, 1), (2, 2)]).apply_async(), add.chunks([(1, 1), (2, 2), (3, 3)], 2).apply_async()
    return [result.get(timeout=WITHIN_S) for result in results]


def maps_as_later_steps(side):
    """Each kind of map behind a task, whose worker has to send it."""
    add, same = _task(side, "add"), _task(side, "same")
    maps = same.map([1, 2]), add.starmap([(1, 1), (2, 2)])
    return [_chain(side, add.s(1, 2), step).apply_async().get(timeout=WITHIN_S) for step in maps]


def stamped_by_visitor(side):
    """Each task of a chain with a stamp of its own; what the last one saw."""

    class Visitor(importlib.import_module(f"{side.package.__name__}.canvas").StampingVisitor):
        def on_chain_start(self, chain, **headers):
            return {"line": "all", "stamped_headers": ["line"]}

        def on_signature(self, sig, **headers):
            return {"task": sig.task, "stamped_headers": ["task"]}

    work = _chain(side, _task(side, "same").s(1), _task(side, "stamps").si())
    work.stamp(visitor=Visitor())
    return work.apply_async().get(timeout=WITHIN_S)["stamps"]


def chord_with_errback(side):
    """The body of a chord whose header fails calls its errback; the id of the body."""
    same, fail, xsum = _task(side, "same"), _task(side, "fail"), _task(side, "xsum")
    body = xsum.s().on_error(_task(side, "failed_id").s())
    header = [same.s(1), fail.s("builtins", "ValueError", ["a part"])]
    return side.package.chord(header)(body).id


def chord_with_retries(side):
    """Parts that retry are counted when they are done."""
    flaky, xsum = _task(side, "flaky"), _task(side, "xsum")
    return side.package.chord([flaky.s(2), flaky.s(0), flaky.s(1)])(xsum.s()).get(timeout=WITHIN_S)


def chord_of(side, task, argument_lists):
    """A chord of one task over many arguments; the id of the body, whose result is the list."""
    made = _task(side, task)
    return side.package.chord([made.s(*arguments) for arguments in argument_lists])(_task(side, "same").s()).id


def failing_header(side, shape):
    """Send a chord with a compound body and a failing member. Return the id of its end and what `get` raised."""
    same, fail, group = _task(side, "same"), _task(side, "fail"), side.package.group
    header = group(same.s(1), fail.s("builtins", "ValueError", ["a part"]))
    bodies = {
        "chain": same.s() | same.s(),
        "chord": group(same.s(), same.s()) | same.s(),
        "chord and task": group(same.s(), same.s()) | same.s() | same.s(),
    }
    workflow = (header | bodies[shape.removesuffix(" as callback")]).on_error(_task(side, "failed_id").s())
    if shape.endswith(" as callback"):
        handle = workflow.freeze()
        workflow.set_immutable(True)
        same.apply_async((0,), link=workflow)
    else:
        handle = workflow.delay()
    try:
        handle.get(timeout=WITHIN_S)
    except ValueError as exc:
        return {"ids": [handle.id, handle.parent.id], "args": list(exc.args)}
    return None


def compound_bodies(side):
    """Chords whose body is a chain or a chord, with an error callback that is not needed."""
    same, xsum, group = _task(side, "same"), _task(side, "xsum"), side.package.group
    header, errback = group(same.s(1), same.s(2)), _task(side, "failed_id").s()
    workflows = [
        header | xsum.s() | same.s(),
        header | group(xsum.s(), xsum.s()) | xsum.s() | same.s(),
        group([same.s(1)]) | same.s(),
        header | group([xsum.s()]) | same.s(),
    ]
    return [workflow.on_error(errback).delay().get(timeout=WITHIN_S) for workflow in workflows]
