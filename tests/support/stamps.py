"""Sending a revocation by stamp from a test that does not import the compatibility package."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest


@contextmanager
def stamps_can_be_revoked() -> Iterator[None]:
    """Let this process send ``revoke_by_stamped_headers``, as the compatibility package does. Also a decorator."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("celeriac._core.control.commands.is_tolerant", lambda: True)
        yield
