"""The Django app ``celeriac.contrib.django``, which has the migrations for ``django://``."""

from __future__ import annotations

from django.apps import AppConfig

from celeriac.app import django_checks  # noqa: F401 - it registers itself  # pyright: ignore[reportUnusedImport]


class CeleriacConfig(AppConfig):  # type: ignore[misc]
    """Gives the app the label ``celeriac``."""

    name = "celeriac.contrib.django"
    label = "celeriac"
