"""The connection of an atomic task is SQLAlchemy's."""

from __future__ import annotations

from typing import Any

from sqlalchemy import Connection
from typing_extensions import assert_type

from celeriac import Celeriac, Task

app = Celeriac("typing")


@app.task(bind=True, atomic=True)
def transfer(self: Task[Any, Any], amount: int) -> int:
    assert_type(self.connection, Connection)
    self.connection.exec_driver_sql(amount)  # E: [arg-type]
    return amount
