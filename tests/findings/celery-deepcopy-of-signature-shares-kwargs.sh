#!/bin/sh
# In Celery 5.7.0, copy.deepcopy of a signature returns a plain dictionary that shares its keyword arguments with the original.
# A program that copies a template for each customer and then fills in an argument changes all copies.
# Seen: dict ['bob', 'bob'] {'customer': 'bob'}
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/python" -m pip install -q --no-compile celery==5.7.0
"$folder/venv/bin/python" - <<'PROGRAM'
from copy import deepcopy

from celery import signature

template = signature("bill", kwargs={"customer": None})
copies = []
for customer in ("ann", "bob"):
    copies.append(deepcopy(template))
    copies[-1]["kwargs"]["customer"] = customer
seen = type(copies[0]).__name__, [copy["kwargs"]["customer"] for copy in copies], template.kwargs
print(*seen)
assert seen == ("dict", ["bob", "bob"], {"customer": "bob"})
PROGRAM
