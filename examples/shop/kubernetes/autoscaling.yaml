apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: shop-worker
spec:
  scaleTargetRef:
    name: shop-worker
  minReplicaCount: 2  # a customer is waiting, so there is always a worker
  maxReplicaCount: 6  # each has connections to the database; mind its max_connections
  triggers:
    - type: prometheus
      metadata:
        serverAddress: http://prometheus-operated.monitoring.svc:9090
        # Orders that wait for shipping and exports that wait for their limit are not counted: workers would not help.
        query: sum(max by (state) (celeriac_queue_messages{queue="celery", state=~"ready|running"}))
        threshold: "4"  # the slots of a worker
        ignoreNullValues: "false"
