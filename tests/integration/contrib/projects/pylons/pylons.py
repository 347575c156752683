"""A stand-in for Pylons, which does not run on Python 3: only its configuration, as read from an ini file."""

config = {
    "debug": "false",
    "broker.url": "sqlite:///celeriac.db",
    "celery.imports": "mail_tasks json",
    "celery.default.queue": "mail",
}
