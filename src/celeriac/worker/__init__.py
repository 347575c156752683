"""The worker's processes, threads and signal handling. Scheduling decisions are made in `celeriac._core.engine`."""
