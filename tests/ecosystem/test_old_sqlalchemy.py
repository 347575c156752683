"""Results in SQL for applications that require SQLAlchemy 1.4, as Superset does."""

import pytest

from ecosystem.conftest import PROJECTS, install_with_shim
from sites import Site


@pytest.mark.parametrize("server", [None, "postgres_server", "mariadb_server"])
def test_results_groups_and_chords_work_on_sqlalchemy_1_4(tmp_path, request, server):
    python = install_with_shim("old-sqlalchemy", "sqlalchemy==1.4.54", "psycopg2-binary", "pymysql")
    url = request.getfixturevalue(server).new_database() if server else "sqlite:///results.db"
    with Site(PROJECTS / "old_sqlalchemy", tmp_path, python, {"RESULTS": f"db+{url}"}) as site:
        site.start_worker("jobs")
        assert site.run("jobs.py").splitlines()[-1] == "1 TypeError 6 SUCCESS PENDING"
