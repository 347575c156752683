"""The version that installers see. Set ``CELERY_SHIM_VERSION`` to build one that satisfies a project's pin."""  # noqa: INP001

import os

__version__ = f"{os.environ.get('CELERY_SHIM_VERSION') or '5.7.0'}+celeriac"
