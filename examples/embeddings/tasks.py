"""The worker's side: one batch task, which the passages and the queries share."""

import functools
from pathlib import Path
from typing import TYPE_CHECKING

from celeriac import Celeriac

if TYPE_CHECKING:
    from encoder import Encoder

BATCH_SIZE = 32
HERE = Path(__file__).resolve().parent

app = Celeriac("embeddings", broker=f"sqlite:///{HERE}/celeriac.db")
app.conf.result_expires = 600  # each vector is read once, as soon as it is there


@functools.cache
def model() -> "Encoder":
    # Imported here, so that neither the web server nor the worker's other processes load ONNX Runtime.
    from encoder import Encoder

    return Encoder()


@app.batch_task(size=BATCH_SIZE, wait=0.02, preload=model)
def embed(texts: list[str]) -> list[list[float]]:
    return model().encode(texts).tolist()
