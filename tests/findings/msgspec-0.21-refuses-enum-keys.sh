#!/bin/sh
# msgspec 0.21.0: the JSON encoder refuses a key of an enum with string values, although its decoder returns such keys.
# Seen: TypeError('Only dicts with str-like or number-like keys are supported')
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder"
"$folder/bin/python" -m pip install -q msgspec==0.21.0
"$folder/bin/python" - <<'PROGRAM'
import enum

import msgspec

Colour = enum.Enum("Colour", {"RED": "red"})
decoded = msgspec.json.decode(b'{"red": 1}', type=dict[Colour, int])
assert decoded == {Colour.RED: 1}
try:
    msgspec.json.encode(decoded)
except TypeError as error:
    print(repr(error))
else:
    raise SystemExit("it was encoded")
PROGRAM
