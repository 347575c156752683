"""A broker as a user writes it on `SimpleBroker`. Its URL ends in the path of a SQLite file."""

import sqlite3
import time
from contextlib import closing

from celeriac._core.model.message import Depth
from celeriac.adapters.memory.broker import MemoryBroker
from celeriac.adapters.simple.broker import SimpleBroker
from celeriac.adapters.simple.queues import Received, Traits


class ShopBroker(SimpleBroker):
    takes_several_urls = True
    default_lease_s = 45.0

    def __init__(self, url, options):
        super().__init__(url, options, Traits("shop", "process"), url)
        self._path = url.partition("://")[2]

    def _run(self, statement, *values):
        with closing(sqlite3.connect(self._path, isolation_level=None, timeout=20)) as connection:
            return connection.execute(statement, values).fetchall()

    def _connect(self):
        self._run("create table if not exists message(queue, data, until default 0, handle, attempt default 0)")

    def _send(self, queue, messages):
        for message in messages:
            self._run("insert into message(queue, data) values(?, ?)", queue, message.data)

    def _receive(self, queue, limit, lease_s, wait_s):
        claim = """update message set until=?, handle=random(), attempt=attempt + 1
            where rowid in (select rowid from message where queue=? and until<? limit ?)
            returning handle, data, attempt"""
        now = time.time()
        return [Received(*row) for row in self._run(claim, now + lease_s, queue, now, limit)]

    def _ack(self, queue, handles):
        return [each for each in handles if not self._run("delete from message where handle=? returning 1", each)]

    def _renew(self, queue, handles, lease_s):
        renew = "update message set until=? where handle=? returning 1"
        return [each for each in handles if not self._run(renew, time.time() + lease_s, each)]

    def _count(self, queue):
        ((count,),) = self._run("select count(*) from message where queue=?", queue)
        return Depth(queue, count)


class ShopMemory(MemoryBroker):
    """A subclass of a built-in broker."""
