"""Costly variants that `make proof` runs and `make test-all` leaves out.

Each entry gives a test, as the end of its node id without parameters, and a pattern for the parameters of the variants
to leave out. Another variant, or the test named in a comment, covers the same behaviour in `make test-all`.
"""

from __future__ import annotations

import os
import re

_ALL = ""
_OTHER_POOLS = r"^sync-options[12]|async-options[01]"

_VARIANTS = {
    # The same behaviour on a further store, queue type or pool.
    "test_unstarted_tasks_of_a_dead_worker_start_elsewhere": "tree-sqlite|node-redis|main",
    "test_the_other_calls_choose_another_to_run_when_their_owner_is_terminated": "sqlite|rabbit",
    "test_a_running_task_that_sleeps_is_terminated": "threads of asyncio",
    "test_any_death_at_any_moment_is_survived": "idle|all",
    "test_a_shutdown_counts_the_running_task_and_not_the_reserved_one": "redis|quorum|classic",
    "test_a_task_that_waited_for_a_limit_is_not_marked_as_redelivered": "sqlite|quorum",
    "test_a_lost_lease_is_logged_by_both_workers": "sqlite|quorum",
    "test_a_first_run_is_attempt_one_and_no_warning": "redis|quorum",
    "test_the_lease_is_renewed_while_a_task_holds_the_gil": "sqlite|rabbit",
    "test_without_linux_a_killed_worker_ends_and_its_task_runs_again": "redis|rabbit",
    "test_long_tasks_run_once_under_a_short_lease": "sqlite",
    "test_large_arguments_and_results_go_by_way_of_their_own_store": "redis",
    "test_a_shutdown_releases_a_waiting_parent_without_a_crash_count": _OTHER_POOLS,
    "test_parents_three_levels_deep_complete_with_one_slot": _OTHER_POOLS,
    "test_a_parent_that_waits_for_ever_meets_its_limit": _OTHER_POOLS,
    "test_a_parent_that_waits_is_terminated": _OTHER_POOLS,
    "test_a_stop_lets_what_runs_finish_in_time_and_hands_back_the_rest": "options[23]",
    "test_a_run_that_is_sent_again_after_a_scheduler_was_killed_runs_once": "sqlite",
    "test_a_task_runs_only_if_the_transaction_that_sent_it_commits": "sqlite",
    "test_the_site_runs_its_task_and_its_schedule": "django-cache",
    "test_the_backends_of_django_celery_results_store_results_groups_and_chords": "django-cache",
    "test_killing_all_producers_and_consumers_at_once_loses_nothing": "[12]",
    "test_stopping_chaos_leaves_no_process_and_a_graceful_stop_leaves_no_files": "SIGTERM|SIGKILL",
    "test_terminating_chaos_while_workers_start_leaves_no_process": r"0\.05",
    "test_a_task_that_outlasts_the_consumer_timeout_by_far_runs_once": "classic",
    "test_guarantees_store.py::test_dead_letters_are_found_and_revived_one_by_one_and_in_bulk": "sqlite",
    "test_guarantees_store.py::test_tasks_cancelled_without_workers_never_run": "sqlite",
    "test_a_completion_is_recorded_once_when_its_node_stops_before_acknowledging": "sqlite",
    "test_every_way_to_send_is_committed_and_rolled_back_with_its_atomic_block": "sqlite",
    "test_a_projects_tests_leave_nothing_for_each_other_or_in_the_real_database": "sqlite-(django|simple|pytest)|postgres-(django|parallel)",
    "test_limits_hold_and_other_tasks_pass": "rabbit",
    "test_migrate_creates_missing_tables_although_its_migration_is_recorded": "sqlite",
    "test_hostile_messages_are_dead_letters_with_their_reason_and_others_are_run": "sqlite",
    "test_running_tasks_of_a_killed_node_complete": "options1",
    "test_a_poisonous_task_is_a_dead_letter_and_its_neighbours_complete": "options0",
    "test_results_are_read_by_the_list_of_results_which_need_not_be_that_of_messages": "yaml|msgpack",
    "test_a_failure_detected_outside_the_task_fails_the_chain_and_runs_its_errbacks": "hard limit",
    "test_pages_list_each_matching_run_of_several_workers_once_and_newest_first": "postgres",
    "test_chained_and_nested_chords_complete": "sqlite",
    "test_many_parents_wait_at_once": "options[12]",
    "test_a_child_of_many_slots_is_replaced_after_its_number_of_tasks": "options[12]",
    "test_a_coroutine_retries_reports_and_sends": "options[01]",
    "test_pools_that_were_chosen_are_started_and_the_first_is_the_default": r"^(prefork,asyncio|asyncio,prefork)",
    "test_a_worker_runs_without_optional_names": "rabbit",
    "test_hup_lets_the_running_task_finish_and_loads_the_new_code": "solo",
    "test_a_message_consumer_acknowledges_buries_and_hands_back": "sqlite",
    "test_an_installed_third_party_adapter_runs_tasks_and_returns_results": "solo",
    "test_a_cluster_with_several_pools_obeys_the_same_rules": _ALL,
    "test_the_simulated_clusters_with_several_pools_cover_every_pool_event": _ALL,
    "test_guarantees_workers.py::test_dead_letters_are_found_and_revived_one_by_one_and_in_bulk": _ALL,
    "test_a_project_prints_the_same_as_under_celery": "^(?!workflows)",
    "test_an_early_message_with_an_out_of_range_priority_is_delivered_when_due": "True",
    "test_only_the_started_suspect_counts_a_crash_when_its_node_dies": "quorum",
    "test_malformed_foreign_messages_are_delivered_once_and_block_no_other_message": "quorum",
    "test_a_workflow_whose_worker_is_killed_in_one_step_repeats_only_that_step": "sqlite",
    "test_a_killed_child_is_logged_and_a_retry_counts_from_one_again": "quorum",
    "test_a_wait_interrupted_at_any_line_leaks_nothing": "True",
    "test_each_of_many_threads_sees_its_own_request": "options1",
    "test_a_registered_serializer_works_for_results_and_chords": "rabbitmq",
    "test_a_quorum_queue_is_declared_and_served": r"\('theirs'",
    "test_routing_by_topic_headers_and_key_brings_a_task_where_it_belongs": "ours-theirs",
    "test_routing_by_topic_and_key_brings_a_task_where_it_belongs": "theirs-ours",
    "test_a_distant_eta_waits_on_the_server_and_not_in_a_worker": "theirs",
    # The same simulation with further sizes, rates and seeds.
    "test_a_busy_worker_does_not_waste_the_turns_of_a_global_rate": r"two pools-[03]",
    "test_a_limit_for_each_customer_holds_together_with_one_for_all": r"^20-total(1-each1-(3|1-False)|2-each2-(1|3-False))",
    "test_a_limited_backlog_stays_in_the_store_and_another_key_starts_at_once": r"^one pool.*-3\]|^two pools.*-1\]|^two pools-limits2",
    "test_jobs_that_are_held_for_too_long_stay_ahead_of_the_backlog": "two pools-limits1",
    "test_an_order_survives_limits_prefetch_and_killed_nodes": r"-([3-57]|1\d)\]",
    "test_many_keys_cost_fewer_than_two_deliveries_per_start": "two pools-300-limits0",
    "test_two_tasks_share_one_limit_and_use_all_of_it": "1-False|3-True",
    # test_delayed_tasks_stay_in_the_store_and_survive_restarts kills at a chosen point.
    "test_future_tasks_survive_rolling_kills_and_fire_once": _ALL,
    # The other direction, or the other broker, between Celery and Celeriac.
    "test_task_events_are_enabled_and_disabled_by_remote_control": "rpc|theirs-ours",
    "test_the_command_line_of_celery_dumps_events_of_ours": "rabbitmq",
    "test_the_command_lines_see_workers_of_both": "rabbitmq-rpc-words[1-9]",
    "test_each_command_line_controls_workers_of_both_sides": "time_limit",
    "test_a_worker_obeys_a_shutdown_from_the_other_side": "ours-theirs",
    "test_records_lie_on_the_server_with_the_fields_that_celery_writes": "False",
    "test_each_side_can_use_the_queues_that_the_other_declared_first": "ours",
    "test_higher_numbers_are_run_first_and_equals_in_the_order_they_were_sent": "ours-theirs",
    "test_lower_numbers_are_run_first_and_equals_in_the_order_they_were_sent": "ours-theirs",
    "test_a_broadcast_of_celery_is_run_by_every_worker_of_ours": _ALL,
    "test_a_worker_of_ours_survives_messages_it_cannot_read": "rabbitmq",
    "test_a_worker_of_celery_that_starts_learns_from_ours_what_is_revoked": _ALL,
    "test_tasks_released_by_a_celery_worker_are_run_by_ours": _ALL,
    "test_results_in_any_serializer_are_read_by_the_other_side": "yaml|msgpack",
    "test_tasks_of_our_killed_worker_are_run_by_celery": "rabbitmq-rpc-classic",
    "test_a_result_for_a_closed_client_does_not_disturb_the_worker": "ours-theirs",
    "test_an_eta_is_honoured_when_the_other_side_takes_over": "theirs-ours",
    # Mixed fleets in further settings. Each side is tested alone in `make test-all`.
    "test_keys_with_a_prefix_are_shared_by_both": _ALL,
    "test_a_chord_completes_though_a_worker_of_ours_is_killed_in_the_midst": _ALL,
    "test_compressed_results_are_read_by_the_other_side": _ALL,
    "test_migrate_empties_kombus_tables_into_ours_in_the_same_database": _ALL,
    "test_a_worker_of_ours_declares_what_celery_s_own_declares": _ALL,
    "test_retries_and_countdowns_work_on_a_mixed_fleet": _ALL,
    # RabbitMQ drops an expired message unless a consumer happens to be waiting, so the verdict would depend on luck.
    "test_an_expired_task_ends_as_revoked": "rabbitmq",
    "test_a_message_of_protocol_1_is_waited_for_retried_and_expires": "rabbitmq",
    # The guide to the command line runs these commands too.
    "test_every_command_works_there_and_shows_no_password": _ALL,
    "test_status_inspect_and_control_work_with_two_nodes": _ALL,
    "test_queues_peek_and_purge_report_the_waiting_messages": _ALL,
    "test_no_nodes_is_an_error_of_its_own_and_leaves_no_database_behind": _ALL,
    "test_ids_by_the_thousand_pass_through_a_pipe": _ALL,
    # Tests of the test tools, and tests at scale.
    "test_a_planted_fault_is_caught": "^(?!never_recalls)",
    "test_chaos_fails_if_no_kill_hits_a_task": _ALL,
    "test_a_soft_limit_during_a_send_does_not_leave_the_store_locked": _ALL,
    "test_pyright_refuses_wrong_lines_and_nothing_else": _ALL,
    "test_a_worker_that_has_ended_leaves_no_file_open": _ALL,
    "test_solo_may_be_stopped_at_any_moment_of_its_start": _ALL,
    "test_a_first_send_interrupted_at_any_line_does_not_block_other_threads": _ALL,
    "test_five_hundred_tests_each_get_a_fresh_sandbox": _ALL,
}

_SUITES = re.compile(
    # Of the server faults, each is tested once through workers or on the adapter.
    r"test_faults\.py::(\w+::test_a_silence_.*no_error|TestBackendOnPostgres::test_each_call|TestBroker\w+::.*stay_silent)"
    r"|test_server_faults\.py::TestOnPostgres::test_a_(client_keeps|refused_result)|"
    # Quorum queues and the suites of the other brokers and stores remain, as do the end-to-end tests of these adapters.
    r"test_amqp_kinds\.py::TestPriorityQueues|third_party/test_folder\.py::"
    r"|(Postgres|Sqlite\w+|ClassicQueues|TestBroker)::test_random_histories"
    r"|test_(memcached|filesystem_store)\.py::Test(?!EndToEnd|Backend::)|test_sql\.py::Test(Keys|Topics)On"
)
"""Conformance suites that `make test-all` leaves out."""


def examples(count: int) -> int:
    """Return how many examples a property test draws: `count` in `make proof`, otherwise a fifth."""
    return count if os.environ.get("HYPOTHESIS_PROFILE") == "proof" else count // 5


def is_proof_only(node_id: str) -> bool:
    """Return whether `make test-all` leaves out the test with this pytest node id."""
    if _SUITES.search(node_id):
        return True
    test, _, parameters = node_id.partition("[")
    test = test.rpartition("/")[2]
    pattern = _VARIANTS.get(test, _VARIANTS.get(test.rpartition("::")[2]))
    return pattern is not None and re.search(pattern, parameters) is not None
