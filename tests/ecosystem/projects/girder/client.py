import time
from pathlib import Path

from images import Download, Upload, shout, wait_until_canceled

result = shout.delay(Download("scan"), girder_result_hooks=[Upload()])
print(">", type(result).__name__, result.job, result.get(timeout=90))
print(">", (shout.s(Download("photo")) | shout.s()).delay().get(timeout=90))
print(">", type(shout.delay(1).get(timeout=90, propagate=False)).__name__)
waiting = wait_until_canceled.delay()
while not Path("started").exists():
    time.sleep(0.1)
waiting.revoke()
