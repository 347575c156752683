#!/bin/sh
# Celery 5.6.3 applies task_annotations to a class-based task only if its base class was not registered before it. The
# subclass inherits the mark that says that it is bound, so its own entry in the setting is ignored without a warning.
# Seen: subclass first: max_retries is 7; base first: max_retries is 3
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/python" -m pip install -q --no-compile celery==5.6.3
cat >"$folder/program.py" <<'PROGRAM'
from celery import Celery, Task

for first, expected in (("subclass", 7), ("base", 3)):

    class Export(Task):
        name = "export"

        def run(self):
            pass

    class QuietExport(Export):
        name = "quiet"

    app = Celery(broker="memory://", task_annotations={"quiet": {"max_retries": 7}})
    for cls in (QuietExport, Export) if first == "subclass" else (Export, QuietExport):
        app.register_task(cls())
    print(first, "first: max_retries is", app.tasks["quiet"].max_retries)
    assert app.tasks["quiet"].max_retries == expected
PROGRAM
"$folder/venv/bin/python" "$folder/program.py"
