"""`Inspect` as a class of its own."""

from celeriac import Celeriac
from celeriac.app.control import Inspect


def test_without_an_app_it_uses_the_current_one():
    with Celeriac(broker="memory://inspect-current") as app:
        assert Inspect().app is app
