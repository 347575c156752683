"""Components written for Celery's worker behave the same with the compatibility package."""


def test_steps_consumers_requests_and_commands_run_as_in_celery(everywhere):
    printed = everywhere("extended", "depot", "client.py", ("--site", "Basel"))
    expected = [
        "Basel",
        "received depot.site t1",
        "received depot.sort None",
        "timeout depot.sort True 1",
        "failure depot.sort ['never'] SoftTimeLimitExceeded True",
        "parcel {'kg': 1} {'from': 'Bern'}",
        "parcel {'kg': 2} {'from': 'Bern'}",
        "{'ok': 8, 'app': 'depot'}",
    ]
    assert printed == dict.fromkeys(printed, expected)
