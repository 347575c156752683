"""An alias of `celeriac.contrib.testing.tasks`."""

from celeriac.contrib.testing.tasks import *  # noqa: F403
