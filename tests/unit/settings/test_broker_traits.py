"""What a worker's main process assumes of the brokers that it does not load."""

import pytest

from celeriac import Celeriac
from celeriac._settings.addresses import broker_class, broker_traits


@pytest.mark.parametrize("url", ["sqlite:///jobs.db", "postgresql://localhost/jobs", "mysql://localhost/jobs"])
def test_a_database_broker_has_the_traits_of_the_base_class(url):
    conf = Celeriac(broker=url).conf
    real = broker_class(conf)
    assumed = broker_traits(conf)
    assert real is not assumed
    for name in ("has_exchanges", "priority_max", "default_lease_s"):
        assert getattr(real, name) == getattr(assumed, name)
