"""An alias of `celeriac.contrib.migrate`."""

from celeriac.contrib.migrate import *  # noqa: F403
