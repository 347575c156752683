"""The SQL adapter loads the dialects of other databases only when it meets one."""

from __future__ import annotations

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

PROGRAM = """
import sys
import sqlalchemy as sa
from celeriac import Celeriac

app = Celeriac("shop", broker="postgresql://127.0.0.1/shop", backend="db+postgresql://127.0.0.1/shop")
app._celeriac.make_broker()
app._celeriac.make_backend()

from celeriac.adapters.sql import results, schema

for table in (*schema.METADATA.tables.values(), results.task_table()):
    sa.schema.CreateTable(table).compile(sa.create_engine("postgresql+psycopg://"))
print(*{name.split(".")[2] for name in sys.modules if name.startswith("sqlalchemy.dialects.")})
"""


def test_an_app_on_postgresql_imports_no_other_dialect():
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=120, check=False)
    assert set(done.stdout.split()) - {"_typing"} == {"postgresql"}, done.stderr
