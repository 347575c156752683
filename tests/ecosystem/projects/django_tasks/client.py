import importlib
import sys
import time
from datetime import timedelta

import django
from celery import current_app
from django.utils import timezone

if sys.argv[1] == "own_app":
    importlib.import_module("own_app")
django.setup()
tasks = importlib.import_module("shop.tasks")


def finished(result):
    while not result.is_finished:  # the test limits the time of this program
        time.sleep(0.05)
        result.refresh()
    return result


for options in ({}, {"priority": 50}, {"run_after": timezone.now() + timedelta(seconds=1)}):
    assert finished(tasks.welcome.using(**options).enqueue("Ann")).return_value == "Hello, Ann"
assert finished(tasks.double.enqueue(number=2)).return_value == 4
result = finished(tasks.own_id.enqueue())
assert result.return_value == result.id
assert finished(tasks.fail.enqueue()).errors[0].exception_class is ValueError
print(current_app.main)
