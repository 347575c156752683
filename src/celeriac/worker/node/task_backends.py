"""The records of tasks with a result backend of their own, where the task's process has not written them."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from celeriac.logs.errors import log_server_error
from celeriac.model.errors import BackendRejected
from celeriac.model.message import Settlement
from celeriac.model.run import Runnable


def write_to_task_backends(tasks: Mapping[str, Runnable], settlements: list[Settlement]) -> None:
    """Write the records of these tasks, and take them out of the settlements. Raises if a backend is unavailable."""
    for position, settlement in enumerate(settlements):
        head = settlement.head
        if head is None or head.task not in tasks:
            continue
        own_records = [record for record in settlement.records if record.id == head.id]
        if not own_records:
            continue
        try:
            tasks[head.task]._celeriac.write_record(own_records[-1])
        except BackendRejected as exc:
            log_server_error("settlement_refused", f"Task {head.task}[{head.id}]: its outcome cannot be stored: {exc}")
        other_records = tuple(record for record in settlement.records if record.id != head.id)
        settlements[position] = replace(settlement, records=other_records)
