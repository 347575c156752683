from adapters import harness


def settings(place):
    options = {"queue_name_prefix": f"{place.name}."}
    return {"broker_url": f"stomp://test:test@127.0.0.1:{place.port}", "broker_transport_options": options}


SYSTEM = harness.System(
    "ActiveMQ (STOMP)",
    "broker",
    settings,
    server="activemq",
    driver="stomp",
    no_celery="Celery has no STOMP transport",
    skips={
        "TestBus": "the bus is in the state store, and is tested with the file system broker",
        "claims_of_other_owners_are_counted": "a listing does not tell which messages other consumers hold",
    },
)
globals().update(harness.tests_of(SYSTEM))
globals()["TestBroker"].marks_unseen_redelivered = True
