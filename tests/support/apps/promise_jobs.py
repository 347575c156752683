"""The tasks of the shop in `support.shop`. They use only the public API, in the way that the guides teach.

Each task takes a tenant, by which operators select it, and the `Job` that it works for. All that it does is to spend
time and to write that into the history.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Literal
from uuid import uuid4

import msgspec
from msgspec.structs import replace

from celeriac import Celeriac, Limit, chain, chord, current_task, durable, group

HISTORY_FILE = "history.jsonl"
SETTINGS_VARIABLE = "SHOP_SETTINGS"
"""The environment variable with further settings of the app, as JSON."""
PAUSE_S = 1.0
"""How long a retry, a durable sleep or a debounced call waits."""


class Job(msgspec.Struct, frozen=True, omit_defaults=True, repr_omit_defaults=True):
    """What a client asks of the shop."""

    name: str
    kind: str
    tenant: str = "acme"
    """Also the key of its lock, its uniqueness or its debouncing."""
    parts: tuple[str, ...] = ()
    """The names of the pieces of work that it consists of."""
    shape: str = "task"
    """How the parts become tasks. See `workflow_of`."""
    work_s: float = 0.0
    """How long each part takes."""
    refusals: tuple[str, ...] = ()
    """The provider refuses a part as often as it is named here."""
    rate_limited_parts: tuple[str, ...] = ()
    """The steps that share the provider's rate limit with those of other jobs."""
    is_urgent: bool = False
    """Whether it has a high priority, so that it overtakes a backlog."""
    retried_by: Literal["operator", "task", "caller"] = "operator"
    timeout_s: float | None = None
    on_error: Literal["fail", "undo", "fallback"] = "fail"
    period_s: float | None = None
    """If it is set, a schedule sends the job. Each run then has the name ``NAME/ID``."""


class Entry(msgspec.Struct, frozen=True, omit_defaults=True):
    """A line of the history. An operation writes one when it begins, and one with its outcome when it ends."""

    operation_id: str
    at_s: float
    action: str
    job: str = ""
    subject: str = ""
    """The part that is worked on, what a client has seen or does in a transaction, or the task that a filter selects."""
    tenant: str = ""
    outcome: str | None = None
    processes: tuple[int, ...] = ()
    """The process that works, or those that are killed."""
    is_marked: bool = False
    """Whether the task was told that it may have run before."""
    request: Job | None = None


class ProviderError(Exception):
    """The provider has refused a request, which therefore had no effect."""


class Recorder:
    """Keeps the history of real processes in a file, and lets their work take time."""

    def __init__(self, folder: Path = Path()) -> None:
        self._path = folder / HISTORY_FILE
        self._bytes_read = 0
        self._entries: list[Entry] = []

    def now_s(self) -> float:
        return time.monotonic()

    def process(self) -> int:
        return os.getpid()

    def spend(self, duration_s: float) -> None:
        time.sleep(duration_s)

    async def aspend(self, duration_s: float) -> None:
        await asyncio.sleep(duration_s)

    def add(self, entry: Entry) -> None:
        with self._path.open("ab") as file:
            file.write(msgspec.json.encode(entry) + b"\n")

    def entries(self) -> list[Entry]:
        with self._path.open("a+b") as file:
            file.seek(self._bytes_read)
            text = file.read()

        complete_lines = text[: text.rfind(b"\n") + 1]
        self._bytes_read += len(complete_lines)
        self._entries += msgspec.json.Decoder(Entry).decode_lines(complete_lines)
        return self._entries

    def begin(self, action: str, **fields: Any) -> Entry:
        entry = Entry(uuid4().hex, self.now_s(), action, **fields)
        self.add(entry)
        return entry

    def end(self, begun: Entry, outcome: str = "done") -> None:
        self.add(replace(begun, at_s=self.now_s(), outcome=outcome))

    def note(self, action: str, **fields: Any) -> None:
        """Record an operation that takes no time."""
        self.begin(action, outcome="done", **fields)


class Provider:
    """The outside world, such as a bank, in which work has its effect. It has that when it ends as ``done``."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder

    def work(self, job: Job, part: str) -> None:
        with self._request(job, part):
            self._recorder.spend(job.work_s)

    async def awork(self, job: Job, part: str) -> None:
        with self._request(job, part):
            await self._recorder.aspend(job.work_s)

    @contextmanager
    def _request(self, job: Job, part: str) -> Iterator[None]:
        recorder = self._recorder
        begun = recorder.begin(
            "work",
            job=job.name,
            subject=part,
            processes=(recorder.process(),),
            is_marked=current_task.request.attempt > 1,
        )
        yield

        if self._refuses(job, part):
            recorder.end(begun, "refused")
            raise ProviderError(f"{part} of {job.name}")
        recorder.end(begun)

    def _refuses(self, job: Job, part: str) -> bool:
        if part not in job.refusals:
            return False

        entries = self._recorder.entries()
        is_repaired = any(entry.action == "repair" for entry in entries)
        count = sum((entry.job, entry.subject, entry.outcome) == (job.name, part, "refused") for entry in entries)
        return not is_repaired and count < job.refusals.count(part)


_RETRIES = {"autoretry_for": (ProviderError,), "max_retries": 2, "default_retry_delay": PAUSE_S}
_PROVIDER_RATE = Limit("provider", rate="30/m")


def part_task_of(job: Job) -> str:
    """Return the name of the task that does a job's parts."""
    if job.shape == "steps":
        return "steps"
    if job.shape == "coroutines":
        return "async_part"
    return "retrying_part" if job.retried_by == "task" else "part"


def workflow_of(app: Celeriac, job: Job) -> Any:
    """Return the signature that does a job's parts."""
    if job.shape.startswith("replaced by "):
        return app.tasks["fan_out"].si(job.tenant, replace(job, shape=job.shape.removeprefix("replaced by ")))

    task = app.tasks[part_task_of(job)]
    if job.shape == "steps":
        return task.si(job.tenant, job)

    parts = [(app.tasks["index"] if part == "index" else task).si(job.tenant, job, part) for part in job.parts]
    match job.shape:
        case "task":
            return parts[0]
        case "chain":
            return chain(parts, app=app)
        case "chord":
            return chord(parts[:-1], parts[-1], app=app)
        case "chain to group":
            return parts[0] | group(parts[1:], app=app)
        case _:
            return group(parts, app=app)


def signature_of(app: Celeriac, job: Job) -> Any:
    """Return what a client sends for a job. A kind that has no task of its own is a plain workflow."""
    if job.kind in app.tasks:
        options = {"priority": "high"} if job.is_urgent else {}
        return app.tasks[job.kind].si(job.tenant, job).set(**options)
    return workflow_of(app, job)


def make_app(recorder: Recorder, broker: str | None = None, backend: str | None = None) -> Celeriac:
    """Return the shop's app."""
    app = Celeriac("promise_jobs", broker=broker, backend=backend, set_as_current=False)
    app.conf.update(msgspec.json.decode(os.environ.get(SETTINGS_VARIABLE, "{}")))
    provider = Provider(recorder)

    def note(action: str, job: Job) -> None:
        durable.step(action, recorder.note, action, job=job.name)

    def part(tenant: str, job: Job, name: str):
        provider.work(job, name)

    async def async_part(tenant: str, job: Job, name: str):
        await provider.awork(job, name)

    def steps(tenant: str, job: Job):
        options = _RETRIES if job.retried_by == "task" else {}
        for name in job.parts:
            limits = [_PROVIDER_RATE] if name in job.rate_limited_parts else []
            durable.step(durable.Step(name, limits=limits, **options), provider.work, job, name)
            if name == "announce":
                durable.sleep("notice", PAUSE_S)

    def fan_out(self, tenant: str, job: Job):
        return self.replace(workflow_of(app, job))

    def call_parts(job: Job) -> None:
        options = _RETRIES if job.retried_by == "caller" else {}
        has_timeout = job.timeout_s is not None
        step = durable.Step("parts", interruptible=has_timeout and job.on_error == "undo", **options)

        if has_timeout:
            note("wait", job)
        durable.call(step, workflow_of(app, job), timeout=job.timeout_s)

    def order_or_import(tenant: str, job: Job):
        try:
            call_parts(job)
        except (Exception, durable.Cancelled) as error:
            if job.on_error == "fail":
                raise

            with durable.shielded():
                if isinstance(error, durable.WaitTimeout):
                    note("timeout", job)
                if job.on_error == "fallback":
                    durable.step("fallback", provider.work, job, "fallback")
                    return
                if job.kind == "order":
                    durable.call("refund", app.tasks["refund"].s(tenant, job, "undo"))
                else:
                    durable.step("undo", provider.work, job, "undo")
            raise

    def approval(tenant: str, job: Job):
        note("wait", job)
        try:
            durable.wait_for("approved", str, timeout=job.timeout_s)
        except durable.WaitTimeout:
            note("timeout", job)
            durable.step("fallback", provider.work, job, "fallback")
        else:
            steps(tenant, job)

    def reminder(tenant: str, job: Job):
        provider.work(job, "remind")

    def sync(self, tenant: str, job: Job):
        if job.period_s is not None:
            job = replace(job, name=f"{job.name}/{self.request.id[-6:]}")
        provider.work(job, "list")
        return self.replace(workflow_of(app, job))

    def declare(name: str, body: Any, **options: Any) -> None:
        app.task(name=name, shared=False, **options)(body)

    unique = {"unique_for": 86_400, "unique_by": "tenant", "unique_until": "finished"}
    declare("part", part)
    declare("retrying_part", part, **_RETRIES)
    declare("async_part", async_part)
    declare("steps", steps, durable=True)
    declare("fan_out", fan_out, bind=True)
    declare("refund", part)
    declare("index", part, debounce=2 * PAUSE_S, debounce_by="tenant")
    declare("order", order_or_import, durable=True)
    declare("import", order_or_import, durable=True)
    declare("approval", approval, durable=True)
    declare("deposit", steps, durable=True, limits=[Limit("account", max_concurrency=1, by="tenant")])
    declare("sync", sync, bind=True)
    declare("unique_sync", sync, bind=True, **unique)
    declare("unstored_sync", sync, bind=True, ignore_result=True, **unique)
    declare("statement", steps, durable=True, **unique)
    declare("reminder", reminder, **unique, **_RETRIES)
    return app


if __name__ == "promise_jobs":  # in a worker or a scheduler
    app = make_app(Recorder())
