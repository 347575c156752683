"""A DAG with mapped tasks, a task that is retried, and one that fails."""

from pathlib import Path

from airflow.sdk import dag, task


@dag
def orders():
    @task
    def price(count):
        return 10 * count

    @task(retries=1, retry_delay=0)
    def total(prices, ti=None):
        if ti.try_number == 1:
            raise ConnectionError("try again")
        return sum(prices)

    @task
    def refuse():
        raise ValueError("refused")

    @task(trigger_rule="all_done")
    def report(amount):
        (Path(__file__).parents[1] / "report").write_text(str(amount))

    refuse() >> report(total(price.expand(count=[1, 2])))


orders()
