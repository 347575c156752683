"""An alias of `celeriac.contrib.sphinx`."""

from celeriac.contrib.sphinx import *  # noqa: F403
