"""An alias of `celeriac.testing.tasks`."""

from celeriac.testing.tasks import *  # noqa: F403
