from django_celery_results.backends import DatabaseBackend


class Backend(DatabaseBackend):
    def _get_meta_from_request(self, request=None):
        return {"origin": bool(request.origin)}
