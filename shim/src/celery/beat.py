"""An alias of `celeriac.beat`."""

from celeriac.beat import *  # noqa: F403
