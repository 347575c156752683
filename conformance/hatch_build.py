"""Ties this package to the build of Celeriac in the folder above."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from hatchling.metadata.core import ProjectMetadata
from hatchling.metadata.plugin.interface import MetadataHookInterface
from hatchling.plugin.manager import PluginManager


class SameBuildHook(MetadataHookInterface):
    """Sets the version and the requirements. A build from an sdist takes both from that instead."""

    def update(self, metadata: dict[str, Any]) -> None:
        """Take the version of that Celeriac, and require exactly it."""
        version = ProjectMetadata(str(Path(self.root).parent), PluginManager()).version

        metadata["version"] = version
        metadata["dependencies"] = [f"celeriac=={version}", *self.config["dependencies"]]
