"""Different things get different names in a store. Otherwise one would replace the other."""

import pytest
from pydantic import BaseModel

from celeriac._core.limits.keys import argument_key
from celeriac._core.model.calls.policy import KeyArgument, KeyField
from celeriac._features.durable.rules.lifetimes import next_page
from celeriac._features.durable.rules.records import Journal

TENANT = KeyArgument("request.tenant", path=(KeyField("tenant", "tenant"),))
ORDER = KeyArgument("order")


def test_a_replacement_does_not_reuse_the_pages_of_an_earlier_journal():
    journals = [Journal(nesting=nesting, pages=("page",) * count) for nesting in range(20) for count in range(20)]
    assert len(set(map(next_page, journals))) == len(journals)


@pytest.mark.parametrize("tenant", [{"request": {"tenant": "acme"}}, {"request.tenant": "acme"}], ids=str)
def test_calls_that_differ_only_in_the_last_part_of_a_key_are_not_equal(tenant):
    first, second = (argument_key([TENANT, ORDER], (), {**tenant, "order": order}, b"") for order in (1, 2))
    assert first != second


def test_a_call_that_sets_a_field_to_its_default_differs_from_one_that_omits_it():
    class Change(BaseModel):
        note: str = ""

    first, second = (argument_key([ORDER], (), {"order": change}, b"") for change in (Change(), Change(note="")))
    assert first != second
