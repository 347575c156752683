"""Stamps: what each message of a workflow bears."""

from __future__ import annotations

import pytest

from celeriac._core.wire.protocol2 import decode_request
from celeriac.canvas import StampingVisitor, chain, chord, group


class Everywhere(StampingVisitor):
    """Notes where it is asked, and stamps each task with its name."""

    def __init__(self):
        self.seen = []

    def on_signature(self, sig, **headers):
        self.seen.append(sig.task)
        return {"name": sig.task, "origin": "visitor", "stamped_headers": ["name"]}

    def on_chain_start(self, chain, **headers):
        self.seen.append("chain")
        return {"line": 1}

    def on_group_start(self, group, **headers):
        self.seen.append("group")
        return {"side": 1}

    def on_group_end(self, group, **headers):
        self.seen.append("group end")

    def on_chord_body(self, sig, **header):
        self.seen.append("body")

    def on_callback(self, callback, **header):
        return {"linked": True}

    def on_errback(self, errback, **header):
        return {"failed": True}


def stamps_of(sig):
    return {name: sig.options[name] for name in sig.options["stamped_headers"]}


def test_stamps_travel_in_every_message_and_with_what_follows(tasks, peek, drain):
    work = chain(tasks.add.s(1, 1), tasks.add.s(1), group(tasks.add.s(1), tasks.add.s(2)))
    work.link_error(tasks.on_error.s())
    assert work.stamp(tenant="acme", trace=["t1", "t2"]) is work
    work.delay()
    first = decode_request(peek(tasks.app)[0])
    assert (first.stamped_headers, first.stamps) == (["tenant", "trace"], {"tenant": "acme", "trace": ["t1", "t2"]})
    assert first.errbacks[0]["options"]["tenant"] == "acme"
    followed = [decode_request(message) for ended in drain(tasks.app) for message in ended.follow_ups]
    assert [request.stamps for request in followed] == [first.stamps] * 3


def test_a_later_stamp_replaces_an_earlier_one_unless_it_is_appended(tasks):
    sig = tasks.add.s(1, 1).stamp(tenant="a", kept=1)
    assert stamps_of(sig.clone().stamp(tenant="b")) == {"tenant": "b", "kept": 1}
    assert stamps_of(sig.clone().stamp(append_stamps=True, tenant="b")) == {"tenant": ["a", "b"], "kept": 1}
    assert stamps_of(sig.clone(tenant="c")) == {"tenant": "a", "kept": 1}


def test_a_visitor_stamps_each_part_and_is_called_in_order(tasks):
    visitor = Everywhere()
    work = chain(tasks.add.s(1, 1), chord([tasks.mul.s(2)], tasks.keep.s()))
    work.link(tasks.on_error.s())
    first, joined = work.stamp(visitor=visitor, tenant="acme").tasks
    assert visitor.seen == ["chain", "t.add", "group", "t.mul", "group end", "body", "t.on_error", "t.keep"]
    assert stamps_of(first) == {"tenant": "acme", "line": 1, "name": "t.add"}
    assert first.options["headers"] == {"origin": "visitor"}
    assert stamps_of(joined.tasks[0]) == {"tenant": "acme", "line": 1, "side": 1, "name": "t.mul"}
    (link,) = joined.body.options["link"]
    assert link["options"]["linked"] is True


def test_stamping_a_chord_without_a_visitor_stamps_only_its_header(tasks):
    work = chord([tasks.add.s(1, 1)], tasks.keep.s()).stamp(batch="b")
    assert stamps_of(work.tasks[0]) == {"batch": "b"}
    assert work.body.options == {}


def test_stamps_are_kept_by_retries_and_replacements_and_shown_with_extended_results(app, tasks, drain):
    @app.task(bind=True)
    def first(self):
        if not self.request.retries:
            raise self.retry(countdown=0)
        return self.replace(tasks.add.s(1, 1).stamp(own=1))

    app.conf.result_extended = True
    result = first.s().stamp(tenant="acme").delay()
    requests = [decode_request(message) for ended in drain(app) for message in ended.follow_ups]
    assert [request.stamps for request in requests] == [{"tenant": "acme"}, {"own": 1, "tenant": "acme"}]
    assert result.get(timeout=1) == 2
    record = app._celeriac.result_consumer.backend().read([result.id])[0]
    assert b'"tenant"' in record.payload


def test_a_visitor_must_implement_on_signature():
    with pytest.raises(TypeError, match="on_signature"):
        StampingVisitor()
