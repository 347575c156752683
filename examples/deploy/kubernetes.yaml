apiVersion: apps/v1
kind: Deployment
metadata:
  name: proj-worker
spec:
  replicas: 2
  selector:
    matchLabels: {app: proj-worker}
  template:
    metadata:
      labels: {app: proj-worker}
    spec:
      # Longer than --grace.
      terminationGracePeriodSeconds: 70
      securityContext:
        runAsNonRoot: true
      containers:
        - name: worker
          image: registry.example.com/proj:1.0
          # The default concurrency follows the machine's cores, not the pod's share of them.
          command: ["celeriac", "-A", "proj", "worker", "--concurrency=2", "--loglevel=info", "--log-json", "--grace=60"]
          env:
            - name: CELERY_BROKER_URL
              valueFrom:
                secretKeyRef: {name: proj, key: broker-url}
          resources:
            requests: {cpu: "2", memory: 512Mi}
            limits: {memory: 1Gi}
          # A rollout continues once the new worker answers. As a liveness probe, this would restart every worker
          # during an outage of the broker.
          readinessProbe:
            exec:
              command: ["sh", "-c", "celeriac -A proj inspect ping -d celery@$(hostname) -t 10"]
            periodSeconds: 30
            timeoutSeconds: 20
