"""Messages that return to their queue together share a statement, and each keeps its own counts."""

import pytest

from celeriac._core.model.message import Bury, Requeue, Settlement
from integration.adapters.sql.test_faults import message
from support.databases import new_url, variants
from support.sql_probe import SqlProbe

pytestmark = pytest.mark.slow


def test_handed_back_messages_share_one_statement(postgres_server, opened):
    broker = opened(postgres_server.new_schema())
    broker.publish([message(f"task-{number}") for number in range(200)])
    deliveries = broker.take(["q"], 200, 0)
    probe = SqlProbe(broker)

    broker.settle([Settlement(delivery.receipt, Requeue()) for delivery in deliveries])

    statements = [statement for request in probe.requests for statement in request]
    assert sum(statement.startswith("UPDATE celeriac_message") for statement in statements) == 1
    assert [each.message for each in broker.take(["q"], 200, 0)] == [each.message for each in deliveries]


@pytest.mark.parametrize("database", variants("mariadb", "mysql"))
def test_each_message_of_one_settlement_gets_its_own_verdict(request, tmp_path, opened, database):
    broker = opened(new_url(request, database, tmp_path))
    verdicts = {
        "first": Requeue(),
        "crashed": Requeue(crashed=True),
        "delayed": Requeue(600),
        "buried": Bury("no"),
        "last": Requeue(),
    }
    broker.publish([message(name) for name in verdicts])

    broker.settle([Settlement(each.receipt, verdicts[each.message.id]) for each in broker.take(["q"], 5, 0)])

    crashes = {each.message.id: each.crashes for each in broker.take(["q"], 5, 0)}
    assert crashes == {"first": 0, "crashed": 1, "last": 0}
