"""The hints of the command line's errors."""

from celeriac.adapters.base.errors import StoreLoginRefused, StoreMisconfigured
from celeriac.cli.failure import to_command_error


def test_an_error_of_a_server_that_may_hold_results_does_not_blame_only_the_broker():
    for kind in StoreMisconfigured, StoreLoginRefused:
        assert "result_backend" in to_command_error(kind("needs a driver")).hint


def test_an_error_that_asks_for_djangos_migrations_gets_no_other_advice():
    assert not to_command_error(StoreMisconfigured("no table; run 'manage.py migrate --database default'")).hint
