"""The check for an undo whose arguments cannot match the work of its block.

An undo has only the arguments that it got when its block was entered. If those match nothing, a cancellation calls it,
it finds nothing to take back, and the task ends as if all were well. Tests seldom cancel, so two such mistakes fail the
task before the block does any new work:

- The undo has got an empty list, dictionary or set, which the body has filled since.
- The block directly follows its step, and its undo has asked for that step's key, which by then is the key of the
  step's next use. That is right only if the next use comes first in the block.

Nothing else is refused, because correct programs look alike: an order gains fields, and an undo may hold a key for its
own request, or that of a later step.
"""

from __future__ import annotations

from celeriac._core.model.workflows.canvas import Leaf
from celeriac._features.durable.branches import Branches
from celeriac._features.durable.keys import IdempotencyKeys
from celeriac._features.durable.rules.entry_keys import key_of


class UndoArguments:
    """What is doubtful about the arguments of an undo. Create it when its block is entered.

    Args:
        undo: The undo.
        name: The name of its block.
        block_key: The key of its block.
        branches: The branches of the run.
        keys: The idempotency keys of the run.
    """

    def __init__(self, undo: Leaf, name: str, block_key: str, branches: Branches, keys: IdempotencyKeys) -> None:
        self._task = undo.task
        self._name = name
        self._branches = branches

        arguments = {**{str(number): value for number, value in enumerate(undo.args, 1)}, **undo.kwargs}
        self._empty = {label: value for label, value in arguments.items() if _is_empty_container(value)}
        """The body's own objects, by their position from 1 or their keyword."""

        use_count = branches.occurrences(name)
        self._use_count = use_count
        follows_own_step = branches.last_key() == block_key == key_of(name, use_count)
        self._has_only_next_key = (
            follows_own_step
            and keys.is_among(arguments, name, use_count + 1)
            and not keys.is_among(arguments, name, use_count)
        )

    def problem_of_work(self) -> str | None:
        """Return why a call in the block must not do new work, or None. That call has got its entry key already."""
        for label, value in self._empty.items():
            if value:
                return (
                    f"the argument {label} of its undo {self._task} was empty when the block was entered, and the undo "
                    "does not see what has been added since; give it what is known before the block, such as the items or "
                    "the keys of their steps, and then retry or cancel the task"
                )

        if self._has_only_next_key and self._branches.occurrences(self._name) == self._use_count:
            return (
                f"its undo {self._task} has the key of the step's next use, because durable.key({self._name!r}) was called "
                "after the step; ask for the key before the step, put the step into the block, and then retry or cancel the "
                "task. If the key is meant for a later step, ask for it under another name"
            )
        return None


def _is_empty_container(value: object) -> bool:
    return isinstance(value, (list, dict, set)) and not value
