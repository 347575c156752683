"""The tasks of `bench/streams.py`. Both produce tokens at a steady rate, and write their times to the file BENCH_TIMES."""

import os
import time
from pathlib import Path

from celeriac import Celeriac, emit

app = Celeriac("bench", broker=os.environ["BENCH_BROKER"], backend=os.environ["BENCH_STORE"])
app.conf.state_backend = os.environ["BENCH_STORE"]
TOKENS_PER_S = 100


def tokens(count):
    began_at = time.time()
    times = []
    for number in range(count):
        time.sleep(max(0.0, began_at + number / TOKENS_PER_S - time.time()))
        times.append(time.time())
        yield "word"
    Path(os.environ["BENCH_TIMES"]).write_text(" ".join(map(str, times)))


@app.task(bind=True, name="as_states")
def as_states(self, count):
    text = ""
    for token in tokens(count):
        text += token
        self.update_state(state="WRITING", meta=text)


@app.task(name="as_stream")
def as_stream(count):
    for token in tokens(count):
        emit(token)
