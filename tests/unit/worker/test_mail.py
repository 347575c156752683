"""The settings of failure mail, and the hiding of secrets in it."""

from __future__ import annotations

import pytest

from celeriac import Celeriac
from celeriac.exceptions import ImproperlyConfigured
from celeriac.worker.observers.mail import find_secrets, hide_secrets


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("error_mail_to", ["ops"]),
        ("error_mail_from", "a@b\nBcc: c@d"),
        ("error_mail_server", "http://me:hunter2@host"),
        ("error_mail_server", "smtp://me:hunter2@host?tls=maybe"),
        ("error_mail_server", "smtp://host:port"),
        ("error_mail_server", "smtp://host?timeout=30"),
        ("error_mail_server", "smtp://host?ca_file=missing.pem"),
    ],
)
def test_an_invalid_setting_is_refused_at_the_start_by_name(name: str, value: object):
    app = Celeriac(set_as_current=False, changes={"error_mail_to": ["ops@example.com"], name: value})
    with pytest.raises(ImproperlyConfigured, match=f"setting {name}") as raised:
        app._celeriac.worker_config()
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("at postgres://me:a@b@db/x failed", "at postgres://me:*@db/x failed"),
        ("GET /x?api_key=abc&page=2", "GET /x?api_key=*&page=2"),
        ("{'Password': 'a b', 'user': 'me'}", "{'Password': *, 'user': 'me'}"),
        ("Authorization: Bearer abc.def", "Authorization: *"),
        ("the value hunter22 is wrong", "the value * is wrong"),
        (
            "Can't retry t[1] args:['x'] kwargs:{}: all 3 retries are used up",
            "Can't retry t[1]: all 3 retries are used up",
        ),
        ("KeyError: 'celery'", "KeyError: 'celery'"),
    ],
)
def test_secrets_are_hidden_and_the_rest_stays(text: str, shown: str):
    secrets = find_secrets({"options": {"password": "hunter22"}, "task_default_routing_key": "celery"})
    assert hide_secrets(text, secrets) == shown.replace("*", "********")
