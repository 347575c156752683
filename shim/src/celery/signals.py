"""An alias of `celeriac.signals`."""

from celeriac.signals import *  # noqa: F403
