import json
import time
from types import SimpleNamespace

from pymemcache.client.base import PooledClient

from couchbase import exceptions


class Cluster:
    def __init__(self, address, options):
        self._address = address.removeprefix("couchbase://")

    def bucket(self, name):
        self._client = PooledClient(self._address, key_prefix=name.encode(), default_noreply=False, no_delay=True)
        return SimpleNamespace(default_collection=lambda: Collection(self._client))

    def close(self):
        self._client.close()


def _lifetime(expiry):
    seconds = int(expiry.total_seconds()) if expiry else 0
    return seconds if seconds <= 30 * 86400 else int(time.time()) + seconds


class Collection:
    def __init__(self, client):
        self._client = client

    def get(self, key):
        value, cas = self._client.gets(key)
        if value is None:
            raise exceptions.DocumentNotFoundException
        return SimpleNamespace(value=json.loads(value), cas=int(cas))

    def upsert(self, key, value, expiry=None):
        self._client.set(key, json.dumps(value), _lifetime(expiry))

    def insert(self, key, value, expiry=None):
        if not self._client.add(key, json.dumps(value), _lifetime(expiry)):
            raise exceptions.DocumentExistsException

    def replace(self, key, value, cas, expiry=None):
        done = self._client.cas(key, json.dumps(value), cas, _lifetime(expiry))
        if not done:
            raise exceptions.DocumentNotFoundException if done is None else exceptions.CasMismatchException

    def remove(self, key):
        if not self._client.delete(key):
            raise exceptions.DocumentNotFoundException
