"""Ties this package to the build of Celeriac in the folder above."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from hatchling.metadata.core import ProjectMetadata
from hatchling.metadata.plugin.interface import MetadataHookInterface
from hatchling.plugin.manager import PluginManager


class SameBuildHook(MetadataHookInterface):
    """Sets the version and the requirements. A build from an sdist takes both from that instead."""

    def update(self, metadata: dict[str, Any]) -> None:
        """Require exactly that Celeriac, whose private parts this package uses.

        The version is ``5.7.0+celeriac.0.1.0.dev3950.g1a2b3c4d5``. Pins on Celery see only its first part, which
        ``CELERY_SHIM_VERSION`` replaces. The rest makes an installer upgrade this package together with Celeriac.
        """
        celeriac_version = ProjectMetadata(str(Path(self.root).parent), PluginManager()).version
        celery_version = os.environ.get("CELERY_SHIM_VERSION") or "5.7.0"

        metadata["version"] = f"{celery_version}+celeriac.{celeriac_version.replace('+', '.')}"
        metadata["dependencies"] = [f"celeriac=={celeriac_version}", *self.config["dependencies"]]
