"""The step of a workflow. It starts processes, which is what ewoksjob has its pool `process` for."""

from concurrent.futures import ProcessPoolExecutor


def absolute(value):
    with ProcessPoolExecutor(1) as processes:
        return processes.submit(abs, value).result()
