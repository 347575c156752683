"""An alias of `celeriac.contrib.django.task`."""

from celeriac.contrib.django.task import *  # noqa: F403
