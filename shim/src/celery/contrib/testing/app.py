"""An alias of `celeriac.contrib.testing.app`."""

from celeriac.contrib.testing.app import *  # noqa: F403
