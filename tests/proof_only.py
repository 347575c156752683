"""Costly variants that `make proof` runs and `make test` leaves out.

Each entry gives a test, as the end of its node id without parameters, and a pattern for the parameters of the variants
to leave out. Another variant, or the test named in a comment, covers the same behaviour in `make test`.
"""

from __future__ import annotations

import re

_ALL = ""
_OTHER_POOLS = r"^sync-options[12]|async-options[01]"

_VARIANTS = {
    # The same behaviour on a further store, queue type or pool.
    "test_unstarted_tasks_of_a_dead_worker_start_elsewhere": "tree-sqlite|node-redis|main-redis",
    "test_future_tasks_survive_rolling_kills_and_fire_once": "sqlite",
    "test_any_death_at_any_moment_is_survived": "idle",
    "test_a_shutdown_counts_the_running_task_and_not_the_reserved_one": "redis|quorum",
    "test_a_lost_lease_is_logged_by_both_workers": "sqlite|quorum",
    "test_a_first_run_is_attempt_one_and_no_warning": "redis|quorum",
    "test_the_lease_is_renewed_while_a_task_holds_the_gil": "sqlite|rabbit",
    "test_without_linux_a_killed_worker_ends_and_its_task_runs_again": "redis|rabbit",
    "test_long_tasks_run_once_under_a_short_lease": "sqlite",
    "test_large_arguments_and_results_go_by_way_of_their_own_store": "redis",
    "test_a_stop_hands_a_waiting_parent_back_unblamed": _OTHER_POOLS,
    "test_parents_three_levels_deep_complete_with_one_slot": _OTHER_POOLS,
    "test_a_parent_that_waits_for_ever_meets_its_limit": _OTHER_POOLS,
    "test_a_parent_that_waits_is_terminated": _OTHER_POOLS,
    "test_a_stop_lets_what_runs_finish_in_time_and_hands_back_the_rest": "options[23]",
    "test_a_run_that_is_sent_again_after_a_scheduler_was_killed_runs_once": "sqlite",
    "test_a_task_runs_only_if_the_transaction_that_sent_it_commits": "sqlite",
    "test_the_site_runs_its_task_and_its_schedule": "django-cache",
    "test_the_backends_of_django_celery_results_store_results_groups_and_chords": "django-cache",
    "test_killing_all_producers_and_takers_at_once_loses_nothing": "[12]",
    "test_ending_it_leaves_no_process_and_by_request_no_file": "SIGTERM",
    "test_ending_it_while_workers_start_leaves_none": r"0\.05",
    "test_a_task_that_outlasts_the_server_s_patience_by_far_runs_once": "classic",
    "test_guarantees_store.py::test_dead_letters_are_found_and_revived_one_by_one_and_in_bulk": "sqlite",
    "test_a_project_prints_the_same_as_under_celery": "^(?!workflows|a package)",
    # The other direction, or the other broker, between Celery and Celeriac.
    "test_events_of_tasks_are_turned_on_and_off_from_afar": "rpc-ours-theirs|redis-theirs-ours",
    "test_workers_are_heard_coming_and_going": "rpc-ours|redis-theirs",
    "test_the_command_line_of_celery_dumps_events_of_ours": "rabbitmq",
    "test_the_command_lines_see_workers_of_both": "rabbitmq-rpc-words[1-9]",
    "test_the_command_lines_tell_workers_of_both": "time_limit",
    "test_results_in_any_serializer_are_read_by_the_other_side": "yaml|msgpack",
    "test_what_a_killed_worker_of_ours_held_is_run_by_celery": "rabbitmq-rpc-classic",
    "test_results_whose_client_is_gone_disturb_nobody": "ours-theirs",
    "test_a_date_is_kept_when_the_other_side_takes_over": "theirs-ours",
    # RabbitMQ drops an expired message unless a consumer happens to be waiting, so the verdict would depend on luck.
    "test_an_expired_task_ends_as_revoked": "rabbitmq",
    "test_a_message_of_protocol_1_is_waited_for_retried_and_expires": "rabbitmq",
    # The guide to the command line runs these commands too.
    "test_every_verb_works_there_and_shows_no_password": _ALL,
    "test_ids_by_the_thousand_pass_through_a_pipe": _ALL,
    # Tests of the test tools, and tests at scale.
    "test_a_planted_fault_is_caught": "^(?!never_recalls)",
    "test_five_hundred_tests_each_get_a_fresh_sandbox": _ALL,
}


def is_proof_only(node_id: str) -> bool:
    """Return whether `make test` leaves out the test with this pytest node id."""
    test, _, parameters = node_id.partition("[")
    test = test.rpartition("/")[2]
    pattern = _VARIANTS.get(test, _VARIANTS.get(test.rpartition("::")[2]))
    return pattern is not None and re.search(pattern, parameters) is not None
