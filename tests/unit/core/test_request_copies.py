"""A request shows and copies the attributes that it otherwise computes on first use."""

import copy
import pickle

import pytest

from celeriac import Celeriac
from celeriac._core.model.runs.context import cleared_links


@pytest.fixture
def request_of():
    """Returns a function that runs a task eagerly with the given options, and returns its request."""
    app = Celeriac("shop", broker="memory://", set_as_current=False)
    requests = []

    @app.task(bind=True)
    def note(self, amount):
        requests.append(self.request)

    def run(**options):
        note.apply([5], task_id="one", **options)
        return requests.pop()

    yield run
    app.close()


@pytest.mark.parametrize("make", [copy.copy, copy.deepcopy, lambda request: pickle.loads(pickle.dumps(request))])
def test_a_copy_has_the_attributes_and_headers_and_changes_by_itself(request_of, make):
    request = request_of(headers={"tenant": "acme"})

    copied = make(request)
    copied.retries = 3

    assert (copied.id, list(copied.args), copied.tenant, copied.called_directly) == ("one", [5], "acme", False)
    assert request.retries == 0


def test_a_header_in_vars_hides_neither_a_method_nor_an_attribute_nor_a_note_about_the_run(request_of):
    request = request_of(headers={"tenant": "acme", "get": 1, "attempt": 7, "_max_retries": 100})

    shown = vars(request)

    assert (shown["tenant"], shown["attempt"], request.get("id")) == ("acme", 1, "one")
    assert "_max_retries" not in shown


def test_a_link_that_vars_shows_as_none_does_not_count_as_cleared(request_of):
    request = request_of()
    request.callbacks = None

    assert vars(request)["chain"] is None
    assert cleared_links(request.fields, request) == ("callbacks",)
