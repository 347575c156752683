"""The declarative base of the result models, whose metadata migration tools import."""

from sqlalchemy.orm import DeclarativeBase


class ResultModelBase(DeclarativeBase):
    """The base of `Task` and `TaskSet`."""
