from adapters import harness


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
