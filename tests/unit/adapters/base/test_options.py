"""No wait on a server is without a bound, whichever server it is."""

import pytest

from celeriac.adapters.amqp.client.url import AmqpAddress
from celeriac.adapters.base.errors import StoreMisconfigured
from celeriac.adapters.redis.client.url import RedisAddress


@pytest.mark.parametrize("endless", ["inf", "nan"])
@pytest.mark.parametrize(("address", "url"), [(RedisAddress, "redis://h"), (AmqpAddress, "amqp://h")])
def test_an_endless_timeout_is_refused_by_name(address, url, endless):
    with pytest.raises(StoreMisconfigured, match=r"timeout_s=.* is not finite"):
        address.parse(url, {"timeout_s": endless})
