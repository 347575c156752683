"""Pausing a bundle, which puts the name of its lane among the paused tasks."""

from __future__ import annotations

from celeriac._client.protocols import AppLike
from celeriac._core.limits.table import LimitTable
from celeriac._core.model.marks.bundles import BUNDLE_LANE, pause_entries
from celeriac._core.monitoring.wait_restarts import record_restarts, resumed_bundle
from celeriac._features.bundles.ledger import Root


def is_paused(app: AppLike, root: Root) -> bool:
    """Return whether a bundle is paused. Raises the errors of the state store."""
    return BUNDLE_LANE + root.id in _table(app).paused_tasks()


def set_paused(app: AppLike, name: str, root: Root, *, is_paused: bool) -> None:
    """Pause or resume a bundle, and tell the workers without waiting for them. Raises the errors of both stores."""
    _table(app).set_paused(*pause_entries(root.id, name), is_paused=is_paused)
    _tell_workers(app)


def restart_waits(app: AppLike, root: Root) -> None:
    """Make the age of a bundle's calls count from now, so that its pause does not make them late."""
    store = app._celeriac.state_store.open("a bundle")
    record_restarts(store, [resumed_bundle(root.id)], app._celeriac.times.wall())


def end_pause(app: AppLike, name: str, root: Root) -> None:
    """Resume a bundle that was cancelled or has ended, if it is paused, so that no pause is left behind."""
    if is_paused(app, root):
        set_paused(app, name, root, is_paused=False)


def _table(app: AppLike) -> LimitTable:
    return LimitTable(app._celeriac.state_store.open("a bundle"))


def _tell_workers(app: AppLike) -> None:
    from celeriac._client.control import make_control_channel  # few programs use remote control
    from celeriac._core.control.client import send_request
    from celeriac._core.control.messages import Request

    producer = app._celeriac.producer
    bus = producer.broker().bus
    if bus is not None and app.conf["worker_enable_remote_control"]:
        with producer.at_once():
            send_request(make_control_channel(app, bus), Request("read_pauses", {}))
