"""Celery and Celeriac on the same SQL result tables."""

import json
import os
import subprocess

import pytest

from celeriac import Celeriac
from celeriac.contrib.migrate import migrate_tasks
from celeriac.result import GroupResult
from interop.stage import PROGRAMS
from support.databases import clean_url, variants, working
from support.paths import celery_python
from support.reruns import never_rerun
from support.servers.sql import sql
from support.waiting import WAIT_S
from support.workers import lines

pytestmark = [pytest.mark.slow, pytest.mark.proof_repeats]


@pytest.mark.parametrize("database", variants("sqlite"))
def test_each_reads_the_others_results_and_celerys_chords_complete(request, database, redis_url, tmp_path):
    backend = "db+" + clean_url(request, database, tmp_path)
    app = Celeriac("client", broker=redis_url, backend=backend, set_as_current=False)
    request.addfinalizer(app.close)
    with subprocess.Popen(
        [celery_python(), PROGRAMS / "sql_client.py", str(WAIT_S)],
        env={**os.environ, "CELERY_BROKER_URL": redis_url, "CELERY_RESULT_BACKEND": backend},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as client:
        assert client.stdout.readline()
        assert GroupResult.restore("their-group", app=app).get(WAIT_S) == [{"a": [1]}]
        failed = app.AsyncResult("theirs-failed")
        assert (repr(failed.result), failed.traceback) == ("KeyError('gone')", "the traceback")
        app.backend.store_result("ours", [1.5, "é"], "SUCCESS")
        app.GroupResult("our-group", [app.AsyncResult("ours")]).save()
        with working(tmp_path, redis_url, backend):
            seen = json.loads(client.communicate("\n")[0])
    assert seen["chord"] == 16
    with never_rerun():
        assert lines(tmp_path / "totals") == ["[2, 4]"]
    assert seen["failed chord"].startswith("ChordError")
    assert "raised ValueError" in (tmp_path / "reported").read_text()
    assert seen["failure"] == ["ValueError('boom', 42)", True]
    assert seen["group"] == [[1.5, "é"]]


@pytest.mark.proof  # CI tests each side alone
@pytest.mark.parametrize("database", variants("sqlite"))
def test_migrate_empties_kombus_tables_into_ours_in_the_same_database(request, database, tmp_path):
    plain = clean_url(request, database, tmp_path)
    url = f"sqla+{plain}"
    send = f"import celery; app = celery.Celery(broker={url!r}); "
    send += "app.send_task('add', (1, 2), task_id='now'); app.send_task('add', task_id='later', countdown=3600)"
    subprocess.run([celery_python(), "-c", send], check=True)
    with Celeriac("client", broker=url, set_as_current=False) as app:
        assert migrate_tasks(url, url, app=app, ack_messages=True, timeout=0).count == 2
        waiting = app._celeriac.producer.broker().admin.peek("celery", 9)
    assert [(each.message.id, each.state) for each in waiting] == [("now", "ready"), ("later", "delayed")]
    assert sql(plain, "SELECT * FROM kombu_message") == []
