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
          # Without a CPU limit, the default concurrency would follow the machine's cores.
          command: ["celeriac", "-A", "proj", "worker", "--concurrency=2", "--loglevel=info", "--log-json", "--grace=60"]
          args: ["--http-host=0.0.0.0", "--http-port=9100"]
          ports:
            - {name: probes, containerPort: 9100}  # also serves /metrics
          env:
            - name: CELERY_BROKER_URL
              valueFrom:
                secretKeyRef: {name: proj, key: broker-url}
          resources:
            requests: {cpu: "2", memory: 512Mi}
            limits: {memory: 1Gi}
          # Gives the app two minutes to import.
          startupProbe:
            httpGet: {path: /healthz, port: probes}
            periodSeconds: 2
            failureThreshold: 60
          # A rollout continues once the new worker has reached the broker.
          readinessProbe:
            httpGet: {path: /readyz, port: probes}
            timeoutSeconds: 5
          # Restarts a worker that has stalled, but not one that is busy or waits for the broker.
          livenessProbe:
            httpGet: {path: /healthz, port: probes}
            timeoutSeconds: 5
