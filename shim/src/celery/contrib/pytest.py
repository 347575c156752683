"""An alias of `celeriac.contrib.pytest`."""

from celeriac.contrib.pytest import *  # noqa: F403
