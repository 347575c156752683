"""Rare orders of the writes to a stream."""

from celeriac._features.output.pages import Pages
from celeriac._features.output.rules import EventBuilder, Page, ScopeAttempt, Section, ValueOrigin


def page_of(token, value):
    return Page(token, "", [Section(ValueOrigin("", (ScopeAttempt(b"task", token),)), [value])])


def test_a_write_whose_reply_was_lost_is_not_added_again():
    memory = []
    for page in (page_of(b"1", b"a"), page_of(b"2", b"b"), page_of(b"1", b"a")):
        Pages(memory).append(page, bytes_max=10_000, ttl_s=None)
    assert [page.writer for page in Pages(memory).read()] == [b"1", b"2"]


def test_a_run_that_has_lost_its_lease_does_not_disturb_its_successor():
    builder = EventBuilder(lambda data, _: data)
    pages = [page_of(b"1", b"old"), page_of(b"2", b"new"), page_of(b"1", b"late"), page_of(b"2", b"more")]
    events = [event for page in pages for event in builder.events_of(page)]
    assert [event.discarded or event.value for event in events] == [b"old", (1,), b"new", b"more"]
