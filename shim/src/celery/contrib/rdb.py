"""An alias of `celeriac.contrib.rdb`."""

from celeriac.contrib.rdb import *  # noqa: F403
