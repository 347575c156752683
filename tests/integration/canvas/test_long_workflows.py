"""Long chains and wide chords on real workers."""

from __future__ import annotations

import pytest

from celeriac.canvas import chain, group
from support.waiting import WAIT_S

pytestmark = pytest.mark.slow


@pytest.mark.one_store
@pytest.mark.parametrize("folder", ["sqlite", "redis", "rabbitmq"], indirect=True)
def test_long_chains_and_wide_chords_complete(flows, start):
    line = chain(flows.add.s(0, 1), *(flows.add.s(1) for _ in range(39))).delay()
    wide = (group(flows.add.s(i, i) for i in range(12)) | flows.total.s() | flows.mul.s(10)).delay()
    start()
    assert line.get(timeout=WAIT_S) == 40
    assert wide.get(timeout=WAIT_S) == 1320
    broken = chain(flows.add.s(0, 1), flows.fail.s(), *(flows.add.s(1) for _ in range(39))).delay()
    with pytest.raises(ValueError, match="1"):
        broken.get(timeout=WAIT_S)
