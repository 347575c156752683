"""Detection of the transactions that were opened after a check began. Django is set up in a process of its own."""

import subprocess
import sys

import pytest

from celeriac import Celeriac
from celeriac._features.durable.open_transactions import TransactionCheck

PROGRAM = """
import asyncio
from concurrent.futures import ThreadPoolExecutor

from django.conf import settings
from django.db import connections, transaction

from celeriac import Celeriac
from celeriac._features.durable.open_transactions import TransactionCheck

app = Celeriac("shop", broker="memory://")
assert TransactionCheck(app._celeriac.integration).opened_since() is None
assert not settings.configured

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}
settings.configure(DATABASES={"default": dict(database), "other": dict(database)})
DEFAULT = "a Django transaction on the database 'default'"
check = TransactionCheck(app._celeriac.integration)
assert check.opened_since() is None
assert connections.all(initialized_only=True) == []

with transaction.atomic("other"):
    assert check.opened_since() == "a Django transaction on the database 'other'"
assert check.opened_since() is None

transaction.set_autocommit(False)
assert check.opened_since() == DEFAULT
transaction.set_autocommit(True)


def in_own_transaction():
    before = check.opened_since()
    with transaction.atomic():
        return before, check.opened_since()


async def in_coroutine():
    return check.opened_since()


with transaction.atomic():  # that of a test
    check = TransactionCheck(app._celeriac.integration)
    assert in_own_transaction() == (None, DEFAULT)
    assert ThreadPoolExecutor().submit(in_own_transaction).result() == (None, DEFAULT)
    assert asyncio.run(in_coroutine()) is None
    with transaction.atomic(savepoint=False):
        assert check.opened_since() == DEFAULT
"""


def test_without_a_framework_no_transaction_is_open():
    app = Celeriac("shop", broker="memory://", set_as_current=False)
    assert TransactionCheck(app._celeriac.integration).opened_since() is None


@pytest.mark.slow
def test_only_the_django_transactions_that_were_opened_since_count():
    pytest.importorskip("django")
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
