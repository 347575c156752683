from celery.backends.base import KeyValueStoreBackend


class OwnStore(KeyValueStoreBackend):
    def get(self, key):
        return None

    def set(self, key, value):
        pass
