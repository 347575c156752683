"""Projects as people have written them for Celery, some of them long ago: they run unchanged."""

import pytest

pytestmark = pytest.mark.slow

NEXT_STEPS = [
    "4 True",
    "proj.tasks.add(2, 2) 4",
    "10",
    "[0, 2, 4, 6, 8, 10, 12, 14, 16, 18]",
    "[10, 11, 12]",
    "64",
    "64",
]

FLOWS = [
    "chain 150",
    "group [300, 800, 400]",
    "chord 1500",
    "group then task 20",
    "task then group 9",
    "partial 5",
    "immutable 17",
    "map [{'name': 'sea', 'size': 300}, {'name': 'mountain', 'size': 800}]",
    "starmap [0, 2, 4, 6]",
    "chunks [[0, 2, 4, 6], [8, 10]]",
    "link 3 13",
    "replace bottom",
    "by name 8",
    "chain fails no such photo True 2",
    "chord fails True",
    "group result True [1, 2, 3, 4] True",
]

CLASSES = [
    "['a', 1] ['b', 2]",
    "[12, 2, 4]",
    "gave up after 1",
    "Busy('always') FAILURE",
    "['succeeded a 1', 'succeeded b 2', 'retries try 0', 'retries try 1', 'succeeded 12 2 4']",
    "['statement of ann', 2021] ('statement of bob', 2020)",
    "PROGRESS",
]


@pytest.mark.proof_variants("^(?!workflows)")
@pytest.mark.parametrize(
    ("name", "app", "client", "options", "printed"),
    [
        ("next_steps", "proj", "shell.py", ("-Q", "celery,lopri"), NEXT_STEPS),
        ("flows", "photos", "client.py", (), FLOWS),
        ("classes", "bank", "client.py", (), CLASSES),
        (
            "factory",
            "make_celery",
            "client.py",
            (),
            ["12 EUR True True", "['shop.tasks.who', 'shop', 'celery']", "3 EUR"],
        ),
    ],
    ids=["a package with its app in a module named celery", "workflows", "classes and retries", "an app factory"],
)
def test_a_project_prints_the_same_as_under_celery(everywhere, name, app, client, options, printed):
    for place, lines in everywhere(name, app, client, options).items():
        assert lines == printed, place


def test_tasks_have_the_ids_and_replacements_the_runs_that_they_have_under_celery(everywhere):
    printed = everywhere("identities", "jobs", "client.py")
    expected = printed.get("celery", printed["redis"])
    assert expected[:2] == ["chain, call: own-0", "chain, call: given-1"]
    assert "jobs.by_hand, task, chain: [[[0, 'a'], 'next'], 'last'] a last next" in expected
    for place, lines in printed.items():
        assert lines == expected, place


@pytest.mark.parametrize("has_backend", [True, False])
def test_a_task_stores_its_results_in_its_own_backend(project, redis_url, has_backend):
    apart = project("apart")
    results = apart.environment.pop("CELERY_RESULT_BACKEND")
    apart.environment.update(SERVER=redis_url.rpartition("/")[0], RESULTS=results if has_backend else "")
    apart.run_with_worker("jobs", "python", "client.py")
    assert "no effect" not in apart.log


def test_the_first_steps(project):
    printed = project("first_steps").run_with_worker("tasks", "python", "shell.py").splitlines()
    assert printed[0] == "8 True True SUCCESS"
    assert printed[1].startswith("TypeError(")
    assert printed[1].endswith(") True")


def test_the_tests_of_a_project_pass(project):
    tested = project("tested")
    del tested.environment["CELERY_BROKER_URL"], tested.environment["CELERY_RESULT_BACKEND"]
    assert "11 passed" in tested.run("python", "-m", "pytest", "-q", "-p", "no:cacheprovider")


def test_a_project_for_celery_3_with_upper_case_settings_and_tasks_that_know_no_app(project):
    old = project("old_style")
    printed = old.run_with_worker("app", "python", "client.py", options=("-Q", "celery,mail"))
    assert printed.splitlines() == ["sent to ann@example.org at try 3", "['mail.count', 2]", "True", "True 2 of 2"]
    assert "mail to ann@example.org" in old.log


def test_a_project_that_declares_queues_of_kombu_and_catches_its_errors(project):
    orders = project("orders")
    printed = orders.run_with_worker("shop", "python", "client.py").splitlines()
    assert printed == [
        "charged 12 100",
        "cleaned up in time",
        "no such arguments",
        "task 'shop.renamed' is not registered",
    ]


def test_a_broker_that_is_down_raises_what_users_of_kombu_catch(project):
    orders = project("orders")
    orders.environment |= {"CELERY_BROKER_URL": "redis://127.0.0.1:1", "CELERY_RESULT_BACKEND": "disabled"}
    assert orders.run("python", "without_broker.py") == "try later\n"


@pytest.mark.never_rerun
def test_packages_that_keep_a_task_from_being_queued_twice_and_serializers_of_kombu_work(project, redis_url):
    guests = project("guests")
    guests.environment |= {"CELERY_BROKER_URL": redis_url, "CELERY_RESULT_BACKEND": redis_url}
    assert guests.run("python", "before.py").splitlines() == ["once", "single True", "unique True"]
    printed = guests.run_with_worker("guests", "python", "client.py").splitlines()
    assert printed == ["guests.single 6", "guests.unique 6", "guests.once 6", "price 12"]


def test_a_site_of_django_whose_tasks_lie_in_its_apps(project):
    assert project("website").run_with_worker("website", "python", "client.py").splitlines() == ["1", "new True"]


def test_a_durable_task_is_kept_resumed_and_cancelled_despite_celerys_defaults(project):
    printed = project("durable_orders").run_with_worker("shop", "python", "shop.py")
    assert printed.splitlines() == [
        "KeyError('ship')",
        "1",
        "42 charge ship ship",
        "REVOKED hold release",
        "ValueError('sold out') hold release",
    ]
