"""An exception from ``PYTHON_LAZY_IMPORTS=all``, which Python 3.15 has introduced.

This package changes Celeriac's classes by importing modules in a certain order, so the imports of both must take
place where they are written.
"""

from __future__ import annotations

import sys
from typing import Any

_EAGER_PACKAGES = ("celery", "celeriac")

if sys.version_info >= (3, 15):
    _earlier_filter = sys.get_lazy_imports_filter()

    def _may_be_lazy(importer: str | None, *details: Any) -> bool:
        if (importer or "").partition(".")[0] in _EAGER_PACKAGES:
            return False
        return _earlier_filter is None or _earlier_filter(importer, *details)

    sys.set_lazy_imports_filter(_may_be_lazy)
