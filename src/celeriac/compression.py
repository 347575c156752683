"""Compression of messages and results, including custom methods. The API matches `kombu.compression`.

``task_compression``, ``result_compression`` and the ``compression`` option accept any registered alias or MIME type.
"""

from __future__ import annotations

from celeriac._core.wire.serialization.compression import compress, decompress, encoders, register

__all__ = ["compress", "decompress", "encoders", "register"]
