"""Detection of a Django project's test run. This module does not import Django."""

from __future__ import annotations

import sys


def is_testing() -> bool:
    """Return whether Django's test environment is set up, by its own runner or by pytest-django."""
    return hasattr(getattr(sys.modules.get("django.test.utils"), "_TestState", None), "saved_data")
