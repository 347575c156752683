"""Exit codes and the `C_FORCE_ROOT` flag."""

import os

from celeriac.cli.failure import EXIT_FAILED as EX_FAILURE
from celeriac.cli.failure import EXIT_UNAVAILABLE as EX_UNAVAILABLE
from celeriac.cli.failure import EXIT_USAGE as EX_USAGE

EX_OK = os.EX_OK

C_FORCE_ROOT = False
"""Has no effect. A worker may always run as root, and `accept_content` controls what it deserializes."""

__all__ = ["C_FORCE_ROOT", "EX_FAILURE", "EX_OK", "EX_UNAVAILABLE", "EX_USAGE"]
