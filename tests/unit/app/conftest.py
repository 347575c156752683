"""The fixtures of the app's tests."""

from support.memory_app import app, drain, peek, plain_environment

__all__ = ["app", "drain", "peek", "plain_environment"]
