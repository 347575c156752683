"""The setup of each agent, as its documentation gives it."""

import os
from pathlib import Path


def nothing():
    pass


def sentry():
    import sentry_sdk

    sentry_sdk.init(f"http://key@127.0.0.1:{os.environ['PORT']}/1", traces_sample_rate=1.0)


def native_sentry():
    from celeriac.contrib.sentry import instrument

    sentry()
    instrument()


def _export_spans():
    from opentelemetry import trace
    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import BatchSpanProcessor, ConsoleSpanExporter

    file = Path("spans.jsonl").open("a")  # noqa: SIM115 - open until the exit
    exporter = ConsoleSpanExporter(out=file, formatter=lambda span: span.to_json(indent=None) + "\n")
    provider = TracerProvider()
    provider.add_span_processor(BatchSpanProcessor(exporter, schedule_delay_millis=3_600_000))  # only at the exit
    trace.set_tracer_provider(provider)


def opentelemetry():
    from opentelemetry.instrumentation.celery import CeleryInstrumentor

    _export_spans()
    CeleryInstrumentor().instrument()


def native_opentelemetry():
    from celeriac.contrib.opentelemetry import instrument

    _export_spans()
    instrument()
