"""SQLAlchemy models of the result tables, for programs that query them. They have the columns of every release."""

from typing import Any

import sqlalchemy as sa

from celery.backends.database.session import ResultModelBase


class Row:
    """The columns that both tables have. `result` holds the encoded value."""

    result = sa.Column(sa.LargeBinary)
    date_done = sa.Column(sa.DateTime, index=True)

    def to_dict(self) -> dict[str, Any]:
        """Return the values of all columns except the row's id."""
        return {name: getattr(self, name) for name in sa.inspect(type(self)).columns.keys() if name != "id"}  # noqa: SIM118


class Task(Row, ResultModelBase):
    """The stored state of a task."""

    __tablename__ = "celery_taskmeta"

    id = sa.Column(sa.Integer, sa.Sequence("task_id_sequence"), primary_key=True)
    task_id = sa.Column(sa.String(155), unique=True)
    status = sa.Column(sa.String(50))
    traceback = sa.Column(sa.Text)


class TaskSet(Row, ResultModelBase):
    """A saved group."""

    __tablename__ = "celery_tasksetmeta"

    id = sa.Column(sa.Integer, sa.Sequence("taskset_id_sequence"), primary_key=True)
    taskset_id = sa.Column(sa.String(155), unique=True)
