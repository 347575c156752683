"""The fixtures of the app's tests."""

from unit.app.conftest import app, drain, peek, plain_environment

__all__ = ["app", "drain", "peek", "plain_environment"]
