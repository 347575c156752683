"""An alias of `celeriac.contrib.abortable`."""

from celeriac.contrib.abortable import *  # noqa: F403
