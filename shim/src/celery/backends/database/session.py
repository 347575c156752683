"""The declarative base of the result models, whose metadata migration tools import."""

from sqlalchemy.orm import declarative_base

ResultModelBase = declarative_base(name="ResultModelBase")
"""The base of `Task` and `TaskSet`."""
