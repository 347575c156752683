"""Use SQL Lab and alerts through Superset's API, and print what the worker made of them."""

import json
import os
import time

from superset.extensions import db
from superset.tasks.celery_app import app, flask_app

client = flask_app.test_client()
headers = {}


def call(path, body=None):
    response = client.open(f"/api/v1/{path}", method="POST" if body else "GET", json=body, headers=headers)
    assert response.status_code < 300, response.text
    return response.json


def execute(sql):
    with flask_app.app_context(), db.engine.begin() as connection:
        result = connection.execute(sql)
        return [list(row) for row in result] if result.returns_rows else None


def wait_for(sql):
    """Return the first row of a query, once it has one. The test ends this process if it never does."""
    while not (rows := execute(sql)):
        time.sleep(0.2)
    return rows[0]


def query(sql):
    sent = call("sqllab/execute/", {"database_id": database, "sql": sql, "runAsync": True})["query"]
    status, key = wait_for(f"SELECT status, results_key FROM query WHERE id = {sent['queryId']} AND end_time > 0")
    return call(f"sqllab/results/?q=(key:'{key}')")["data"] if key else status


def add_alert(name, sql, timeout_s):
    dashboard = call("dashboard/", {"dashboard_title": name})["id"]
    alert = {"type": "Alert", "name": name, "crontab": "* * * * *", "sql": sql, "working_timeout": timeout_s}
    condition = {"validator_type": "operator", "validator_config_json": {"op": ">", "threshold": 100}}
    return call("report/", {**alert, **condition, "database": database, "dashboard": dashboard})["id"]


def outcome(alert):
    """Return how an alert's first run ended, and whether it started in the hour after it was due."""
    return wait_for(
        "SELECT state, value, error_message, start_dttm - scheduled_dttm BETWEEN '0' AND '1 hour' "
        f"FROM report_execution_log WHERE report_schedule_id = {alert} AND state != 'Working' ORDER BY id"
    )


login = call("security/login", {"username": "admin", "password": "admin", "provider": "db"})
headers["Authorization"] = f"Bearer {login['access_token']}"
database = call("database/", {"database_name": "own", "sqlalchemy_uri": os.environ["DATABASE"]})["id"]
alerts = [add_alert("quick", "SELECT 42", 600), add_alert("slow", "SELECT count(*) FROM pg_sleep(10)", 5)]

seen = {"queries": [query("SELECT 6 * 7 AS answer"), query("SELECT missing")]}
execute("UPDATE query SET changed_on = '2020-01-01' WHERE status = 'failed'")
execute("INSERT INTO logs (action, dttm) VALUES ('old', '2020-01-01'), ('new', now())")
seen["kept queries"] = wait_for("SELECT min(status) FROM query HAVING count(*) < 2")
seen["kept logs"] = wait_for("SELECT min(action) FROM logs WHERE action IN ('old', 'new') HAVING count(*) < 2")
seen["alerts"] = [outcome(alert) for alert in alerts]
seen["result"] = app.send_task("cache-warmup", ["dummy"]).get(timeout=120)
print(json.dumps(seen))
