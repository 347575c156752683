"""Administrative access to the broker for CLI commands."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from celeriac.app.dead_letters import DEAD_LETTERS_MAX
from celeriac.cli.failure import EXIT_CONFIG, EXIT_UNAVAILABLE, CommandError
from celeriac.cli.output.banner import database_file
from celeriac.model.message import DeadLetter
from celeriac.model.ports import BrokerAdmin
from celeriac.settings.adapters import broker_url

if TYPE_CHECKING:
    from celeriac.app.base import Celeriac


@contextmanager
def open_admin(app: Celeriac) -> Iterator[BrokerAdmin]:
    """Open the app's broker and yield its admin interface.

    Raises:
        CommandError: The broker is in-process only or has no admin interface.
    """
    broker = app.make_broker()
    if not broker.facts.shared:
        raise CommandError(
            f"The broker {broker.facts.name} works only inside one process, so this command cannot reach it.",
            "Use a broker that processes can share, such as sqlite:///celeriac.db.",
            EXIT_CONFIG,
        )
    admin: object = broker
    if not isinstance(admin, BrokerAdmin):
        raise CommandError(
            f"The broker {broker.facts.name} does not support queue administration.",
            "Use the tools that come with that broker.",
            EXIT_UNAVAILABLE,
        )
    broker.open()
    try:
        yield admin
    finally:
        broker.close()


def find_dead_letter(app: Celeriac, task_id: str) -> DeadLetter | None:
    """Return a task's dead letter, or None if it has none or the broker cannot be queried."""
    broker = app.make_broker()
    if not (broker.facts.shared and isinstance(broker, BrokerAdmin)):
        return None
    with open_admin(app) as admin:
        return next(
            (dead_letter for dead_letter in admin.dead(None, DEAD_LETTERS_MAX) if dead_letter.message.id == task_id),
            None,
        )


def missing_database(app: Celeriac) -> str | None:
    """Return the path of the broker's SQLite file if it does not exist yet, else None.

    Commands check this first because opening the broker would create the file. A missing parent directory gives None,
    so that the broker reports the error.
    """
    file = database_file(broker_url(app.conf), app.conf.resolve_path())
    if file is None or Path(file).exists() or not Path(file).parent.is_dir():
        return None
    return file


def configured_queues(app: Celeriac, chosen: Sequence[str] | None, excluded: Sequence[str] | None) -> tuple[str, ...]:
    """Return the queues that a worker of this app would consume from."""
    options = {name: value for name, value in (("queues", chosen), ("exclude_queues", excluded)) if value}
    return tuple(app.worker_config(**options).queues)
