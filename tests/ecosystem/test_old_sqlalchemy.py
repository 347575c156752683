"""Messages and results in SQL for applications that require SQLAlchemy 1.4, as Superset does."""

import pytest

from ecosystem.conftest import PROJECTS, install_with_shim
from support.projects import SampleProject


@pytest.mark.parametrize("server", [None, "postgres_server", "mariadb_server"])
def test_the_broker_results_groups_and_chords_work_on_sqlalchemy_1_4(tmp_path, request, server):
    # Version 1.4 cannot use psycopg 3, so a URL without a driver must select psycopg2.
    python = install_with_shim("old-sqlalchemy", "sqlalchemy==1.4.54", "psycopg2-binary", "psycopg[binary]", "pymysql")
    url = request.getfixturevalue(server).new_database() if server else "sqlite:///jobs.db"
    with SampleProject(PROJECTS / "old_sqlalchemy", tmp_path, python, {"DATABASE": url}) as site:
        site.start_worker("jobs")
        assert site.run("jobs.py").splitlines()[-1] == "1 TypeError 6 SUCCESS PENDING"
