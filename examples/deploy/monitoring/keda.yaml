# Scales the workers of ../kubernetes.yaml, down to none. Remove `replicas` from that Deployment.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: proj-worker
spec:
  scaleTargetRef:
    name: proj-worker
  minReplicaCount: 0
  maxReplicaCount: 20
  pollingInterval: 15
  cooldownPeriod: 300
  triggers:
    - type: prometheus
      metadata:
        serverAddress: http://prometheus.monitoring.svc:9090
        # The tasks that run or could run. Blocked tasks count as one together, which keeps a worker for them unless
        # the queue is paused.
        query: >-
          sum(max by (state) (celeriac_queue_messages{queue="celery", state=~"ready|running"}))
          + (max(celeriac_queue_messages{queue="celery", state="blocked"}) > bool 0)
          * (1 - max(celeriac_queue_paused{queue="celery"}))
        # Tasks for each worker. Use its concurrency for long tasks, and more for short ones.
        threshold: "4"
        # Without metrics, KEDA keeps the workers and does not take the queue for empty.
        ignoreNullValues: "false"
