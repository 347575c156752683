"""An alias of `celeriac.states`."""

from celeriac.states import *  # noqa: F403
