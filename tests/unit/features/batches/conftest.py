"""The fixtures of the tests of batch tasks."""

from support.memory_app import app, drain, peek, plain_environment

__all__ = ["app", "drain", "peek", "plain_environment"]
