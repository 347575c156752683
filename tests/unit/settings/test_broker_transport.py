"""The setting `broker_transport` replaces the scheme of the broker's URL."""

import pytest

from celeriac._settings import Settings
from celeriac._settings.addresses import broker_url


@pytest.mark.parametrize(
    ("url", "transport", "expected"),
    [
        ("https://host:8443", "sqs", "sqs://host:8443?ssl=true"),
        ("http://host:9324", "sqs", "sqs://host:9324"),
        ("host", "redis", "redis://host"),
        (None, "redis", "redis://localhost/"),
        ("rediss://host", "redis", "rediss://host"),
        ("amqps://host", "pyamqp", "amqps://host"),
        ("amqp://host", "librabbitmq", "amqp://host"),
        ("postgresql://host/shop", "sqlalchemy", "sqlalchemy+postgresql://host/shop"),
        ("sqla+postgresql://host/shop", "redis", "sqla+postgresql://host/shop"),
    ],
)
def test_the_url_gets_the_transport_and_keeps_tls(url, transport, expected):
    assert broker_url(Settings({"broker_url": url, "broker_transport": transport}, dict)) == expected
