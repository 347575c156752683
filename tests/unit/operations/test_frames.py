"""A stored traceback is reduced to the frames of the application, whichever machine it comes from."""

from __future__ import annotations

import pytest

from celeriac.operations.timeline.frames import application_frames


def traceback_of(*files: str, prefix: str = "") -> str:
    frames = [f'{prefix}  File "{file}", line 7, in work\n{prefix}    call()\n{prefix}    ^^^^^^\n' for file in files]
    return f"{prefix}Traceback (most recent call last):\n{''.join(frames)}{prefix}KeyError: 1\n"


@pytest.mark.parametrize(
    ("file", "is_shown"),
    [
        ("/srv/shop/tasks.py", True),
        (r"C:\sites\shop\tasks.py", True),
        ("/home/ann/celeriac/examples/demo.py", True),
        ("/home/ann/celeriac/tasks.py", True),
        ("/venv/lib/python3.12/site-packages/shop/tasks.py", True),
        ("/venv/lib/python3.12/site-packages/django/db/utils.py", False),
        ("/usr/lib/python3/dist-packages/psycopg/cursor.py", False),
        (r"C:\venv\Lib\site-packages\celeriac\durable.py", False),
        ("/home/ann/celeriac/src/celeriac/_features/durable/steps.py", False),
        ("/usr/lib/python3.11/json/decoder.py", False),
        (r"C:\Python312\Lib\json\decoder.py", False),
        ("<frozen importlib._bootstrap>", False),
        ("psycopg_binary/_psycopg/waiting.pyx", False),
    ],
)
def test_only_files_of_the_application_are_shown(file, is_shown):
    frames = application_frames(traceback_of(file), "shop.tasks.charge")
    assert [(frame.file, frame.line, frame.source) for frame in frames] == [(file, 7, "call()")] * is_shown


@pytest.mark.parametrize("prefix", ["", "    | "])
def test_the_last_exception_with_such_frames_is_taken(prefix):
    files = ["/srv/first.py", "/srv/second.py", "/usr/lib/python3.11/asyncio/tasks.py"]
    text = "\nDuring handling of the above exception\n".join(traceback_of(file, prefix=prefix) for file in files)
    assert [frame.file for frame in application_frames(text, "shop")] == ["/srv/second.py"]


def test_a_frame_without_source_does_not_take_the_next_line():
    text = '  File "/srv/a.py", line 1, in a\n  File "/srv/b.py", line 2, in b\nKeyError: 1\n'
    assert [(frame.function, frame.source) for frame in application_frames(text, "")] == [("a", ""), ("b", "")]
