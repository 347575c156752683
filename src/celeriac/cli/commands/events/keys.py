"""The keyboard commands of the live table of ``celeriac events``."""

from __future__ import annotations

import re
import sys
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import TYPE_CHECKING

from celeriac._core.model.errors import CeleriacError
from celeriac._core.system.terminal import keyboard
from celeriac.events.state import State, Task

if TYPE_CHECKING:
    from celeriac.app.base import Celeriac

_HELP = "j/k select   i info   t traceback   r result   c revoke   l rate limit   q quit"
_ESCAPE = "\x1b"
_MOVES = {"j": 1, "k": -1, "\x1b[B": 1, "\x1b[A": -1, "\x1bOB": 1, "\x1bOA": -1}
_KEY = re.compile(r"\x1b[\[O][0-9;]*[A-Za-z~]|.", re.DOTALL)
"""One key: an escape sequence or a character."""
_STOP_POLL_S = 0.1


class KeyCommands:
    """The selected task, the open detail view and the open question, as the keys change them.

    Args:
        app: Sends the remote commands.
        state: The tasks.
        quit_monitor: Ends the monitor. It is called on the thread that reads the keys.
    """

    def __init__(self, app: Celeriac, state: State, quit_monitor: Callable[[], object]) -> None:
        self._app = app
        self._state = state
        self._quit = quit_monitor
        self.selected: Task | None = None
        self._view = ""
        """The key of the open detail view: "i" (info), "t" (traceback) or "r" (result). Empty if none is open."""
        self._question = ""
        """The key of the command that waits for an answer: "c" (revoke) or "l" (rate limit). Empty if none does."""
        self._typed = ""
        """The rate limit that has been typed so far."""
        self._notice = ""
        """The outcome of the last command, which the footer shows until the next key."""

    def press(self, key: str) -> None:
        """Handle one key."""
        self._notice = ""
        if self._question and self.selected is not None:
            self._answer(key, self.selected)
        elif key == "q":
            self._quit()
        elif key == _ESCAPE:
            # Escape closes the detail view if one is open, and otherwise drops the selection.
            self.selected = self.selected if self._view else None
            self._view = ""
        elif key in _MOVES:
            self._move(_MOVES[key])
        elif key in {"i", "t", "r", "c", "l"} and self.selected is None:
            self._notice = "Select a task with j or k first."
        elif key in {"i", "t", "r"}:
            self._view = "" if key == self._view else key
        elif key in {"c", "l"}:
            self._question = key
            self._typed = ""

    def _move(self, offset: int) -> None:
        tasks = [task for _, task in self._state.tasks_by_time()]
        at = next((index + offset for index, task in enumerate(tasks) if task is self.selected), 0)
        self.selected = tasks[max(0, min(at, len(tasks) - 1))] if tasks else None

    def _answer(self, key: str, task: Task) -> None:
        """Handle a key while a question is open: ``c`` asks whether to revoke the task, ``l`` for its rate limit."""
        question = self._question
        if question == "l" and key in {"\x7f", "\b"}:
            self._typed = self._typed[:-1]
            return
        if question == "l" and key.isprintable():
            self._typed += key
            return

        self._question = ""
        try:
            if question == "c" and key == "y":
                self._app._celeriac.revoke(str(task.uuid))
                self._notice = f"Revoked {task.uuid}."
            elif question == "l" and key in {"\n", "\r"} and self._typed:
                self._notice = self._limit_rate(task)
        except (CeleriacError, NotImplementedError) as exc:
            self._notice = f"Error: {exc}"

    def _limit_rate(self, task: Task) -> str:
        if not task.name:
            return "The name of this task is not known, because it was received before the monitor started."
        replies = self._app.control.rate_limit(task.name, self._typed, reply=True) or ()
        answers = [f"{node}: {answer}" for reply in replies for node, answer in reply.items()]
        return "; ".join(answers) or "No worker answered."

    def details(self) -> str | None:
        """Return the text of the open detail view, or None if the table is shown."""
        task = self.selected
        view = self._view
        if task is None or not view:
            return None
        if view == "t":
            text = task.traceback or "No traceback."
        elif view == "r":
            text = task.result or task.exception or "No result."
        else:
            fields = {**task.info(extra=("state",)), "worker": task.worker and task.worker.hostname}
            text = "\n".join(f"{name}: {value}" for name, value in fields.items())
        return f"{task.name}[{task.uuid}]\n\n{text}"

    def footer(self) -> str:
        """Return the open question, the outcome of the last command, or the list of keys."""
        task = self.selected
        if task is not None and self._question == "c":
            return f"Revoke {task.uuid}? (y/n)"
        if task is not None and self._question == "l":
            return f"Rate limit of {task.name}, such as 10/m (0 removes it, Esc cancels): {self._typed}"
        return self._notice or _HELP


@contextmanager
def reading_keys(on_key: Callable[[str], object]) -> Generator[None]:
    """Call `on_key` from a thread for each key that is pressed during the block, if the input is a terminal."""
    if not sys.stdin.isatty():
        yield
        return

    stopping = threading.Event()
    with keyboard() as read_typed:

        def read() -> None:
            while not stopping.is_set() and (typed := read_typed(_STOP_POLL_S)) is not None:
                for key in _KEY.findall(typed):
                    on_key(key)

        thread = threading.Thread(target=read, name="keys", daemon=True)
        thread.start()
        try:
            yield
        finally:
            stopping.set()
            thread.join(10 * _STOP_POLL_S)
