# Prometheus alert rules. They need the console's /metrics, and CeleriacTaskFailing needs that of each worker.
# Workers repeat the metrics of their own queues, so the rules combine them with max.
groups:
  - name: celeriac
    rules:
      - alert: CeleriacMetricsMissing
        expr: absent(celeriac_scrape_ok{part="queues"} == 1)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The console is not scraped, or cannot reach the broker. The alerts on queues cannot fire.

      - alert: CeleriacQueueWithoutWorker
        expr: >-
          max by (queue) (celeriac_queue_messages{state="ready"}) > 0
          and max by (queue) (celeriac_queue_workers) == 0
        # Longer than an autoscaler needs to start the first worker.
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} tasks are ready in the queue {{ $labels.queue }}, and no worker consumes it."

      - alert: CeleriacQueueLate
        expr: max by (queue) (celeriac_queue_age_seconds) > 300
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "A task has been ready in the queue {{ $labels.queue }} for {{ $value | humanizeDuration }}."

      # For queues with their own warning_queue_age_s, and for brokers without an age, such as RabbitMQ.
      - alert: CeleriacQueueOverThreshold
        expr: max(celeriac_warnings{kind="late_queue"}) > 0 unless on () max(celeriac_queue_age_seconds) > 300
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Tasks wait in a queue for longer than its threshold. The console's overview names it.

      # For tasks with start_within. It also fires while a limit holds their calls, but not during a pause.
      - alert: CeleriacTaskLate
        expr: >-
          max by (queue, task) (celeriac_task_age_seconds)
          > max by (queue, task) (celeriac_task_start_within_seconds)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: >-
            A call of {{ $labels.task }} has waited for {{ $value | humanizeDuration }} in the queue {{ $labels.queue }}.
            The console's overview names the call and what holds it.

      - alert: CeleriacBlockedBacklog
        expr: max by (queue) (celeriac_queue_messages{state="blocked"}) > 1000
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} tasks of the queue {{ $labels.queue }} wait for a limit, their turn or the end of a pause."

      - alert: CeleriacTaskFailing
        expr: >-
          sum by (task) (increase(celeriac_tasks_total{state="FAILURE"}[5m])) >= 10
          and sum by (task) (increase(celeriac_tasks_total{state="FAILURE"}[5m]))
          > 0.05 * sum by (task) (increase(celeriac_tasks_total[5m]))
        labels: {severity: warning}
        annotations:
          summary: "More than 5% of the runs of {{ $labels.task }} have failed in the last 5 minutes."

      - alert: CeleriacDeadLetters
        expr: sum by (queue) (max by (queue, state) (celeriac_queue_messages{state=~"dead|parked"})) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The queue {{ $labels.queue }} has {{ $value }} dead or parked tasks."

      - alert: CeleriacWorkerLost
        expr: max(celeriac_workers{state="lost"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} workers have gone without shutting down."

      - alert: CeleriacScheduleOverdue
        expr: max by (schedule) (celeriac_schedule_overdue_seconds) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The schedule {{ $labels.schedule }} is due, and no scheduler has sent it."

      - alert: CeleriacTaskRunsTooLong
        expr: max(celeriac_warnings{kind="long_run"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: A task runs far longer than usual. The console's overview names it.

      - alert: CeleriacStoreFailing
        expr: max(celeriac_warnings{kind="store_failing"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: A store cannot be reached or refuses writes. The console's overview says why.

      - alert: CeleriacStoreFull
        expr: max(celeriac_warnings{kind="store_full"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: A store is nearly out of memory or disk space. The console's overview names it.

      - alert: CeleriacStoreSlow
        expr: max(celeriac_warnings{kind="slow_store"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A store takes more than a second for a small request. The console's overview names it.

      - alert: CeleriacStateLeftBehind
        expr: max(celeriac_warnings{kind="state_left_behind"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Schedules or pauses may have stayed with another broker or store. The console's overview names the setting.

      - alert: CeleriacRetryStorm
        expr: max(celeriac_warnings{kind="retry_storm"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Nearly all runs of a task raise and are retried. The console's overview names it.

      - alert: CeleriacTasksExpiring
        expr: max(celeriac_warnings{kind="expiring_tasks"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Many calls of a task expire before they can run. The console's overview names it.

      - alert: CeleriacWorkerFailing
        expr: max(celeriac_warnings{kind="failing_worker"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: A worker fails tasks that the others complete. The console's overview names it.

      - alert: CeleriacMixedReleases
        expr: max(celeriac_warnings{kind="mixed_releases"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Different releases have shared a queue for over an hour. The console's overview names the workers.

      - alert: CeleriacScheduleFailing
        expr: max(celeriac_warnings{kind="failing_schedule"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: A schedule is invalid, or its last run has failed. The console's overview names it.

      - alert: CeleriacUndosOwed
        expr: max(celeriac_warnings{kind="owed_undos"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A durable task has failed and owes an undo, such as a refund. Retry or cancel it on the console's page Workflows.

      - alert: CeleriacNotChecked
        expr: max(celeriac_warnings{kind="not_checked"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A check for warnings fails, so its alerts cannot fire. The console's overview says why.
