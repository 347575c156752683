"""The stack traces that a worker logs on SIGUSR1."""

from __future__ import annotations

import logging
import os
import signal
import sys
import threading
import traceback
from types import FrameType

log = logging.getLogger("celeriac.worker")

CHILD_STACKS_SIGNAL = signal.SIGWINCH
"""Makes a child log its stacks. SIGUSR1 is its soft time limit; this one is ignored by a child that is still starting."""


def format_stacks() -> str:
    """Return the stack of each thread of this process. Local variables are left out, because they may be secret."""
    names = {thread.ident: thread.name for thread in threading.enumerate()}
    return "\n".join(
        f"Thread {names.get(ident, ident)}:\n{''.join(traceback.format_stack(frame))}"
        for ident, frame in sys._current_frames().items()  # noqa: SLF001 - documented, in spite of its name
    )


def log_stacks(_signum: int = 0, _frame: FrameType | None = None) -> None:
    """Log the stacks of this process. Can be used as a signal handler."""
    log.warning("stacks of process %d:\n%s", os.getpid(), format_stacks(), extra={"action": "stacks"})
