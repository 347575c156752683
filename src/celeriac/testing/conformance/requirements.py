"""Dependency check that every suite imports first. Raises ImportError with instructions if pytest is missing.

Only the model-based tests need Hypothesis; `celeriac.testing.conformance.histories` checks for it when they run.
"""

from __future__ import annotations

from celeriac.model.extras import install_advice

EXTRA = "testing"
"""The package extra that installs the dependencies of the suites."""

try:
    import pytest
except ImportError as exc:
    raise ImportError(f"the suites of celeriac.testing.conformance need pytest; {install_advice(EXTRA)}") from exc

PYTEST: str = pytest.__version__
"""The version of pytest that runs the suites."""
