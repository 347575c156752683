"""Support for other packages that work with Celery: kombu, billiard, celery-batches and monitoring agents.

The modules that import such a package are loaded only when a program uses it.
"""

from celery._integrations import agents, kombu_codecs  # noqa: F401 - imported for their effect
