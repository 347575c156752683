"""The argument ``-`` of the commands that change many tasks, with files as editors and shells save them."""

import io

import pytest

from celeriac.cli.bulk import read_ids
from celeriac.cli.failure import CommandError


def pipe_in(monkeypatch, encoding):
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO("first\r\nzoë-2\r\n".encode(encoding)), "utf-8"))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_a_byte_order_mark_is_no_part_of_the_first_id(monkeypatch, encoding):
    pipe_in(monkeypatch, encoding)
    assert read_ids(["typed", "-"]) == ["typed", "first", "zoë-2"]


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "cp1252"])
def test_another_encoding_is_refused_with_the_fix(monkeypatch, encoding):
    pipe_in(monkeypatch, encoding)
    with pytest.raises(CommandError, match="not UTF-8"):
        read_ids(["-"])
