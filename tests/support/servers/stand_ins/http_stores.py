"""Stand-ins for the HTTP interfaces of three stores: ``python http_stores.py NAME PORT``.

Each keeps its data in memory and answers only the requests that the adapter makes, as the maker documents them.
"""

import itertools
import json
import re
import sys
import threading
import time
from collections import defaultdict
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, unquote, urlsplit

STORES = defaultdict(dict)
VERSIONS = itertools.count(1)
LOCK = threading.Lock()


def riak(method, path, query, headers, body):
    _, bucket, kind, *key = path
    items = STORES[bucket]
    if kind == "props":
        return 200, {"props": {"allow_mult": False}}
    if not key:
        return 200, {"keys": list(items)}
    if method == "PUT":
        items[key[0]] = body, {name: value for name, value in headers.items() if name.startswith("X-Riak-Meta-")}
        return 204, b""
    if key[0] not in items:
        return 404, b"not found\n"
    if method == "DELETE":
        del items[key[0]]
        return 204, b""
    return 200, *items[key[0]]


def ironcache(method, path, query, headers, body):
    if headers["Authorization"] != "OAuth token":
        return 401, {"msg": "Invalid authentication"}
    _, _, project, _, cache, _, key = path
    items = STORES[project, cache]
    if method == "PUT":
        item = json.loads(body)
        items[key] = item["value"], time.time() + item.get("expires_in", float("inf"))
        return 200, {"msg": "Stored."}
    if key not in items or items[key][1] <= time.time():
        return 404, {"msg": "Key not found."}
    if method == "DELETE":
        del items[key]
        return 200, {"msg": "Deleted."}
    return 200, {"cache": cache, "key": key, "value": items[key][0]}


def _arango_error(status, number):
    return status, {"error": True, "code": status, "errorNum": number, "errorMessage": f"error {number}"}


def arangodb(method, path, query, headers, body):
    if headers["Authorization"] != "Basic dXNlcjpzZWNyZXQ=":  # user:secret
        return _arango_error(401, 11)
    _, database, _, kind, *rest = path
    collections, sent = STORES[database], json.loads(body or "{}")
    if kind == "collection":
        if method == "POST":
            collections.setdefault(sent["name"], {})
        return 200, {"result": [{"name": name} for name in collections]}
    if kind == "cursor":  # the one query that lists keys
        variables = sent["bindVars"]
        keys = [key for key in collections[variables["@collection"]] if key.startswith(variables["start"])]
        return 201, {"result": keys, "hasMore": False}
    items, key = collections[rest[0]], rest[1] if rest[1:] else sent["_key"]
    if not re.fullmatch(r"[\w\-:.@()+,=;$!*'%]{1,254}", key, re.ASCII):
        return _arango_error(400, 1221)
    if method == "POST":
        if key in items and query.get("overwriteMode") != "replace":  # version 4 has no parameter "overwrite"
            return _arango_error(409, 1210)
    elif key not in items:
        return _arango_error(404, 1202)
    elif method != "PUT":
        return 200, items[key] if method == "GET" else items.pop(key)
    elif query.get("ignoreRevs") in ("0", "false") and sent["_rev"] != items[key]["_rev"]:
        return _arango_error(412, 1200)
    items[key] = {**sent, "_id": f"{rest[0]}/{key}", "_rev": str(next(VERSIONS))}
    return 201, {name: items[key][name] for name in ("_id", "_key", "_rev")}


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def answer(self):
        url, sent = urlsplit(self.path), self.rfile.read(int(self.headers.get("Content-Length", 0)))
        path = [unquote(part) for part in url.path.split("/")[1:]]
        with LOCK:
            status, body, *more = self.server.service(
                self.command, path, dict(parse_qsl(url.query)), self.headers, sent
            )
        self.send_response(status)
        if not isinstance(body, bytes):
            body = json.dumps(body).encode()
            self.send_header("Content-Type", "application/json")
        for name, value in dict(*more, **{"Content-Length": len(body)}).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *arguments):
        pass


def serve(service, port):
    for verb in ("GET", "PUT", "POST", "DELETE"):
        setattr(Handler, f"do_{verb}", Handler.answer)
    ThreadingHTTPServer.request_queue_size = 128
    server = ThreadingHTTPServer(("127.0.0.1", port), Handler)
    server.service = service
    server.serve_forever()


if __name__ == "__main__":
    serve({service.__name__: service for service in (arangodb, ironcache, riak)}[sys.argv[1]], int(sys.argv[2]))
