"""Stacks and log lines tell Celeriac's own code from that of a task by the folder of the package."""

from __future__ import annotations

import celeriac
from celeriac._core.model.runs.inspection import PACKAGE_DIR


def test_the_folder_of_own_code_is_that_of_the_whole_package():
    assert celeriac.__file__ == f"{PACKAGE_DIR}__init__.py"
