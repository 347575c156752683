"""The Django app ``celeriac.contrib.django``, which has the migrations for ``django://``."""

from __future__ import annotations

from django.apps import AppConfig


class CeleriacConfig(AppConfig):  # type: ignore[misc]
    """Gives the app the label ``celeriac``."""

    name = "celeriac.contrib.django"
    label = "celeriac"
