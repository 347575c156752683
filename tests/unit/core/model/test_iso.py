"""Times as ISO 8601 text."""

from datetime import datetime, timezone

from celeriac._core.model.times import iso


class ReplacedDatetime(datetime):
    """Stands for the class that freezegun puts in the place of `datetime` in every module."""


def test_times_are_written_while_a_test_has_replaced_the_class_of_times(monkeypatch):
    monkeypatch.setattr(iso, "datetime", ReplacedDatetime)

    assert iso.utc_iso(60.5) == "1970-01-01T00:01:00.500000+00:00"
    assert iso.format_iso(ReplacedDatetime(2024, 1, 2, tzinfo=timezone.utc)) == "2024-01-02T00:00:00+00:00"
