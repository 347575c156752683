"""web2py has no current release on PyPI. web2py-gluon, a third party's package of its library, stands in for it."""

import pytest

from ecosystem.conftest import PROJECTS, install_python
from support.projects import SampleProject


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    python = install_python(
        "web2py", "web2py-gluon==2.26.1", "pydal==20260520.0", "legacy-cgi; python_version >= '3.13'"
    )
    folder = tmp_path_factory.mktemp("web2py")
    (folder / "applications/shop/databases").mkdir(parents=True)
    with SampleProject(PROJECTS / "web2py", folder, python) as site:
        site.start_worker("shop_tasks")
        assert site.call("shop_tasks.count", "none") == 0  # creates the tables before the server can
        site.serve_wsgi("gluon.main:wsgibase")
        yield site


def test_a_controller_sends_only_after_its_commit(site):
    site.post("/shop/default/place/refused", {}, status=500)
    assert site.post("/shop/default/place/lamp", {}) == "1 1"
    assert site.value("lamp") == 1
    assert site.app.AsyncResult("refused").state == "PENDING"


@pytest.mark.parametrize(("ending", "rows"), [("return", 1), ("replace", 1), ("raise", 0), ("commit-fails", 0)])
def test_a_task_succeeds_exactly_if_it_commits(site, ending, rows):
    assert isinstance(site.call("shop_tasks.write", ending), Exception) == (rows == 0)
    assert site.call("shop_tasks.count", ending) == rows
    assert site.app.AsyncResult(f"after-{ending}").state == ("SUCCESS" if rows else "PENDING")
