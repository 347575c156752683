"""Tasks whose calls a search has to read in different ways. Each one fails, so that its call is kept."""

import enum
import functools
import os

from celeriac import Celeriac, Task, durable


class Tenant(str, enum.Enum):
    ACME = "acme"
    GLOBEX = "globex"


class InContext(Task):
    """The base class that Flask's documentation recommends."""

    def __call__(self, *args, **kwargs):
        return self.run(*args, **kwargs)


def with_session(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return function("session", *args, **kwargs)

    return wrapper


def make_app(broker):
    app = Celeriac("filters", broker=broker, set_as_current=False, task_hidden_arguments=["password"])

    @app.task(name="mail", shared=False)
    def mail(text, tenant="acme"):
        raise KeyError("mail")

    @app.task(name="sync", shared=False, base=InContext)
    def sync(order, tenant, force=False):
        raise KeyError("sync")

    @app.task(name="sign_up", shared=False)
    @with_session
    def sign_up(session, tenant, password, notify=False):
        raise KeyError("sign_up")

    @app.task(name="approve", shared=False, durable=True)
    def approve(text, tenant="acme"):
        durable.sleep("pause", 3600)

    return app


app = make_app(os.environ.get("CELERY_BROKER_URL", "memory://filters"))
