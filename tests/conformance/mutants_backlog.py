"""Brokers with one planted fault each in how they read and change waiting messages."""

from celeriac.adapters.memory.broker import MemoryBroker
from celeriac.adapters.sqlite.backlog import SqliteBacklog
from celeriac.adapters.sqlite.messages import pack
from conformance.mutants import caught_by


def plant(name, tests, **methods):
    """Plant a broker whose backlog has these methods. Each is given the honest backlog."""
    faulty = type(name, (SqliteBacklog,), {"ADAPTER": MemoryBroker, "PART": "backlog", "__module__": __name__})
    for method, body in methods.items():
        setattr(faulty, method, lambda self, *args, body=body: body(SqliteBacklog(self._handle), *args))
    globals()[name] = caught_by(*tests)(faulty)


def reports_all_that_it_read(honest, queue, state, cursor, limit, change):
    step = honest.scan(queue, state, cursor, limit)
    honest.change(queue, state, cursor, limit, change)
    return step


def publishes_again(honest, queue, state, cursor, limit, change):
    def rewrite(each):
        if (new := change.rewrite(each)) == "keep":
            return new
        honest._handle.store.group_commit.insert(pack([new]))
        return "delete"

    return honest.change(queue, state, cursor, limit, change._replace(rewrite=rewrite))


plant(
    "StopsAfterOneStep",
    [
        "test_a_scan_returns_each_waiting_message_once",
        "test_a_scan_misses_nothing_while_a_consumer_takes_messages",
        "test_deleting_leaves_the_other_messages_in_their_order",
    ],
    scan=lambda honest, *args: honest.scan(*args)._replace(cursor=None),
)
plant(
    "IgnoresCursors",
    ["test_a_malformed_cursor_is_refused"],
    scan=lambda honest, queue, state, _, limit: honest.scan(queue, state, None, limit),
)
plant(
    "InvertsReadiness",
    [
        "test_a_moved_message_keeps_its_order_and_its_due_time",
        "test_a_delayed_message_that_is_made_ready_is_delivered_once",
    ],
    change=lambda honest, *args: honest.change(*args[:-1], args[-1]._replace(makes_ready=not args[-1].makes_ready)),
)
plant("PublishesAgain", ["test_a_moved_message_keeps_its_counters"], change=publishes_again)
plant(
    "CountsClaimed", ["test_a_message_that_is_claimed_during_a_change_is_left_alone"], change=reports_all_that_it_read
)
plant(
    "SamplesTheFront",
    ["test_seek_and_sample_reach_the_far_parts_of_a_queue"],
    sample=lambda honest, queue, state, size, _: honest.scan(queue, state, None, size).messages,
)
plant(
    "HasOneFront",
    ["test_fronts_has_the_first_message_of_each_priority"],
    fronts=lambda honest, queue: honest.fronts(queue)[:1],
)
plant(
    "GuessesArrivals",
    ["test_arrivals_are_counted_only_while_an_earlier_message_waits"],
    measure=lambda honest, *args: honest.measure(*args)._replace(arrived=honest.measure(*args).arrived or 0),
)
plant(
    "LooksOnlyAtTheLastTask",
    [
        "test_next_tasks_names_those_within_the_limit_and_claims_nothing",
        "test_next_tasks_includes_a_delayed_task_once_it_is_due",
        "test_next_tasks_reaches_each_lane_behind_other_backlogs",
    ],
    next_tasks=lambda honest, queues, limit: {
        each.message.task for each in honest.scan(queues[0], None, None, limit).messages[-1:]
    },
)
