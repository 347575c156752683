"""The integration with FastAPI, which is the one for Starlette."""

from celeriac.contrib.starlette import exception_handlers, lifespan

__all__ = ["exception_handlers", "lifespan"]
