"""Fast decoding of new task messages, as Celeriac and Celery lay them out.

An envelope without its body, headers, ids and reply address is its shape. Most messages share a few shapes, and
`decode_envelope` judges each of them once.
"""

from __future__ import annotations

import re

_SHAPES_MAX = 1000
_UNESCAPED = rb"[ !#-\[\]-~]"
_match_parts = re.compile(
    rb'\{("celeriac": \[1, null, 0, 0, 0\], |)"body": "([^"]*)", '
    rb'("content-encoding": "[^"]*", "content-type": "[^"]*"), "headers": (\{".*)'
    rb'\}, "properties": \{"correlation_id": "(%b+)", "reply_to": "(%b*)"(.*)'
    rb'y_tag": "(?:[0-9a-f]+-([0-9a-f]{13})(?=["-])|)[-0-9a-f]*"(.*)' % (_UNESCAPED, _UNESCAPED),
    re.DOTALL,
).match
