"""An alias of `celeriac.contrib.testing.worker`."""

from celeriac.contrib.testing.worker import *  # noqa: F403
