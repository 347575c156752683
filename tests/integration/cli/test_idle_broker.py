"""Most brokers do not list a queue without messages, so the commands cannot know whether it was ever used."""

from __future__ import annotations

import pytest

from celeriac import Celeriac
from celeriac.cli import main

pytestmark = pytest.mark.slow


def test_an_idle_broker_is_named_and_not_called_unused(make_redis, capsys):
    port = make_redis(users={"shop": "on >secret ~* &* +@all"}).port
    with Celeriac("shop", broker=f"redis://shop:secret@127.0.0.1:{port}/0", set_as_current=False) as app:
        assert main(["queues", "--interval", "0"], app=app) == 0
        assert capsys.readouterr().out == f"No queue of redis://shop:**@127.0.0.1:{port}/0 has tasks.\n"

        assert main(["queues", "peek", "mail"], app=app) == 0
        assert "'mail' has no tasks, and the app does not name it" in capsys.readouterr().err
