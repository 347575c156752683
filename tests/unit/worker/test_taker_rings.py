"""A ring that was answered by a commit leaves nothing behind in the thread that waits for a broker."""

import select
from contextlib import closing

from celeriac.brokers.sqlite import SqliteBroker
from celeriac.model.message import Message
from celeriac.worker.taker import Taker


def test_what_was_rung_for_and_not_taken_is_found_by_the_next_look(tmp_path):
    with closing(SqliteBroker(f"sqlite:///{tmp_path}/q.db", {})) as broker, closing(Taker(broker)) as taker:
        broker.open()
        broker.publish([Message("a", "t", "q", b"{}", b"[]")])
        assert not taker.changed()
        taker.hunger(1)
        assert select.select([taker.listen(["q"])], [], [], 30)[0]
        assert taker.heard()
        assert taker.changed()
