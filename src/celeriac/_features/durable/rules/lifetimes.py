"""When the entries of a journal move to a page, and how long the journal and its pages are kept."""

from __future__ import annotations

from msgspec.structs import replace

from celeriac._core.model.states import SUCCESS
from celeriac._features.durable.rules.records import NO_TIME, Journal

JOURNAL_S = 30 * 86400.0
"""The lifetime of a journal from its last write."""
DEBT_S = 3650 * 86400.0
"""The lifetime of a journal with a debt, and of its pages. It is finite, because a store renews keys only for a time."""
_PAGE_S = 3 * JOURNAL_S
"""The lifetime of a page until its task succeeds. It is renewed after a third of this, so it outlasts its journal."""
_PAGE_BYTES = 4096
_PAGE_STEPS_MIN = 8
_NAMES_PER_STEP = 16
"""About this many names of pages take the space of one small step."""
_STEP_BYTES = 32
"""The approximate size of a step without its name and value."""


def needs_page(journal: Journal, result_expires_s: float | None) -> bool:
    """Return whether the steps in the journal itself are to move to a page.

    Each write repeats those steps and the names of all pages, so pages get more steps as their number grows. Steps
    expire with the result, so a journal that has to outlast its result keeps none.
    """
    if journal.result is not None:
        outlasts_result = lifetime_s(journal, result_expires_s) > page_lifetime_s(journal, result_expires_s)
        return outlasts_result and bool(journal.steps)

    if len(journal.steps) >= _PAGE_STEPS_MIN + len(journal.pages) // _NAMES_PER_STEP:
        return True
    size = _STEP_BYTES * len(journal.steps)
    for key, step in journal.steps.items():
        size += len(key) + (0 if step.payload is None else len(step.payload.data))
    return size > _PAGE_BYTES


def next_page(journal: Journal) -> str:
    """Return a short name for the next page: ``1f`` after 31 pages, or ``2.1f`` in a replacement with the nesting 2."""
    number = f"{len(journal.pages):x}"
    return f"{journal.nesting:x}.{number}" if journal.nesting else number


def with_page(journal: Journal, page: str, now: float) -> Journal:
    """Replace the steps in the journal with the name of the page that holds them."""
    pages_at = (journal.pages_at or now) if journal.result is None else NO_TIME
    return replace(journal, steps={}, pages=(*journal.pages, page), pages_at=pages_at)


def lifetime_s(journal: Journal, result_expires_s: float | None) -> float:
    """Return the lifetime of a journal. It must outlast its timers, which would otherwise report it as lost."""
    if journal.has_debt or journal.others_with_debt:
        return DEBT_S
    if journal.end != SUCCESS:
        return JOURNAL_S

    kept_s = result_expires_s or JOURNAL_S
    may_be_retried = journal.result is None  # its value could not be encoded, which usually fails the task
    must_outlast_result = journal.has_timers or journal.others or may_be_retried
    return max(kept_s, JOURNAL_S) if must_outlast_result else kept_s


def page_lifetime_s(journal: Journal, result_expires_s: float | None) -> float:
    """Return the lifetime of a journal's pages. Once it has a result, no run needs them, and they expire with that."""
    if journal.result is None:
        return DEBT_S if journal.has_debt else _PAGE_S
    return result_expires_s or JOURNAL_S


def are_pages_due(old_journal: Journal, journal: Journal, now: float) -> bool:
    """Return whether the pages have to be renewed, so that they outlast the journal that is about to replace the old one."""
    if not journal.pages or journal.result is not None:
        return False
    if old_journal.has_debt:  # a renewal could shorten their lifetime, and the write may yet fail
        return False
    return journal.has_debt or now - journal.pages_at > JOURNAL_S
