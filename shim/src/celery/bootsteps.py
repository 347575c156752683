"""An alias of `celeriac.bootsteps`."""

from celeriac.bootsteps import *  # noqa: F403
