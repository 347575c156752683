from collections import Counter

from adapters import harness
from adapters.relays import Answer, forward, serving
from celeriac._core.model.workflows.chords import ChordHeader, HeaderResult
from support.brokers import opened
from support.servers import catalog


def settings(place):
    return {
        "result_backend": f"cosmosdbsql://:a2V5%2F2tleQ==@127.0.0.1:{place.port}",
        "cosmosdbsql_database_name": place.name,
    }


SYSTEM = harness.System(
    "Azure Cosmos DB",
    "store",
    settings,
    server="cosmosdb",
    driver="azure.cosmos",
    no_celery="Celery's driver, pydocumentdb, does not work with the emulator",
)
globals().update(harness.tests_of(SYSTEM))


def test_a_chord_completes_although_a_replica_shows_the_slot_of_another_client_late(tmp_path):
    direct = SYSTEM.fresh(tmp_path)
    target = catalog.port_of("cosmosdb")
    reads = Counter()

    def lagging(request):
        if request.method == "GET" and request.path.replace("%3A", ":").rstrip("/").endswith((":slot:0", ":result:a")):
            reads[request.path] += 1
            if reads[request.path] <= 2:
                return Answer(404, b'{"code": "NotFound"}')
        return forward(request, target)

    with serving(lagging) as port:
        relayed = direct | {"result_backend": direct["result_backend"].replace(f":{target}", f":{port}")}
        with opened(SYSTEM.adapter(direct)) as first, opened(SYSTEM.adapter(relayed)) as second:
            first.chords.register_chords([ChordHeader("g", 2)])
            assert first.chords.add_result(HeaderResult("g", "a", 0, b"1")) is None
            assert second.chords.add_result(HeaderResult("g", "b", 1, b"2")).entries == (b"1", b"2")
    assert list(reads.values()) == [3, 3]
