"""What the start of a workflow sends and registers."""

from itertools import count

import pytest

from celeriac._core.model.workflows.canvas import Chain, Chord, Group, Leaf
from celeriac._core.rules.workflow.start import BeginChord, freeze, part_ids, starts, streamed_starts


def leaf(task_id):
    return Leaf("job", (), {}, {"task_id": task_id})


def frozen(expression, task_id=None):
    return freeze(expression, map(str, count()).__next__, task_id)


def test_the_id_of_a_chain_replaces_that_of_its_last_step():
    chain = Chain((leaf("a"), leaf("b"), leaf("c")))
    assert list(part_ids(frozen(chain, "outer"))) == ["outer"]


def test_a_streamed_header_sends_each_member_once():
    chord = frozen(Chord(Group(()), leaf("body")))
    actions = [action for batch in streamed_starts(chord, map(leaf, "abcd")) for action in batch]
    assert [action.leaf.options["task_id"] for action in actions if not isinstance(action, BeginChord)] == [*"abcd"]
    assert actions[-2].size == 4


@pytest.mark.parametrize(
    ("end", "size", "is_nested"), [(leaf("c"), 2, False), (Group((leaf("c"), leaf("d"))), 3, True)]
)
def test_a_chord_records_the_structure_of_its_header_if_a_member_ends_in_a_group(end, size, is_nested):
    header = Group((leaf("a"), Chain((leaf("b"), end))))
    begin = next(starts(frozen(Chord(header, leaf("body")))))
    assert (begin.size, begin.header is not None) == (size, is_nested)
