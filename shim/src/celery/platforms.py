"""Exit codes and the `C_FORCE_ROOT` flag."""

import os

from celeriac.cli.failure import EXIT_FAILED as EX_FAILURE
from celeriac.cli.failure import EXIT_UNAVAILABLE as EX_UNAVAILABLE
from celeriac.cli.failure import EXIT_USAGE as EX_USAGE

EX_OK = os.EX_OK

C_FORCE_ROOT = os.environ.get("C_FORCE_ROOT", "")
"""Whether a worker that accepts pickle may run as root. Applications may assign to it before the worker starts."""

__all__ = ["C_FORCE_ROOT", "EX_FAILURE", "EX_OK", "EX_UNAVAILABLE", "EX_USAGE"]
