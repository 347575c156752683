"""An alias of `celeriac.schedules`."""

from celeriac.schedules import *  # noqa: F403
