"""No wait on a server is without a bound, whichever server it is."""

import pytest

from celeriac.stores.amqp_address import AmqpAddress
from celeriac.stores.faults import StoreMisconfigured
from celeriac.stores.redis_address import RedisAddress


@pytest.mark.parametrize("endless", ["inf", "nan"])
@pytest.mark.parametrize(("address", "url"), [(RedisAddress, "redis://h"), (AmqpAddress, "amqp://h")])
def test_an_endless_timeout_is_refused_by_name(address, url, endless):
    with pytest.raises(StoreMisconfigured, match=r"timeout_s=.* is not finite"):
        address.parse(url, {"timeout_s": endless})
