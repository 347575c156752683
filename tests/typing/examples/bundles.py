"""Bundles, as type checkers see them."""

from __future__ import annotations

from typing_extensions import assert_type

from celeriac import Bundle, BundleCounts, Celeriac

app = Celeriac("typing")


@app.task
def report(counts: BundleCounts, campaign: int) -> None:
    assert_type(counts["failed"], int)
    print(counts["running"])  # E: [typeddict-item]


def use() -> None:
    with app.bundle("campaign-7", on_end=report.s(7), keep_open=True) as bundle:
        assert_type(bundle, Bundle)
    assert_type(bundle.counts(), BundleCounts)
    bundle.cancel(wait=False)

    app.bundle(7)  # E: [arg-type]
    app.bundle("campaign-7", on_end=report)  # E: [arg-type]


async def use_on_a_loop() -> None:
    async with app.bundle("campaign-7") as bundle:
        assert_type(bundle, Bundle)
    assert_type(await bundle.acounts(), BundleCounts)
    await bundle.apause()
