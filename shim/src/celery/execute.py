"""The legacy import path of `send_task`."""

from typing import Any

from celeriac._state import get_current_app


def send_task(name: str, *args: Any, **options: Any) -> Any:
    """Call `Celery.send_task` on the current app."""
    return get_current_app().send_task(name, *args, **options)
