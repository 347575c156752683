"""Support for other packages that work with Celery: kombu, billiard, celery-batches and monitoring agents."""
