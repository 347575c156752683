# A console only for scraping. Without a token of its own, it serves nothing but /metrics and /healthz.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: proj-metrics
spec:
  replicas: 1
  selector:
    matchLabels: {app: proj-metrics}
  template:
    metadata:
      labels: {app: proj-metrics}
    spec:
      securityContext:
        runAsNonRoot: true
      containers:
        - name: console
          image: registry.example.com/proj:1.0
          command: ["celeriac", "-A", "proj", "console", "--read-only", "--host=0.0.0.0", "--port=5555"]
          ports:
            - {name: metrics, containerPort: 5555}
          env:
            - name: CELERY_BROKER_URL
              valueFrom:
                secretKeyRef: {name: proj, key: broker-url}
            - name: CELERY_CONSOLE_METRICS_TOKEN
              valueFrom:
                secretKeyRef: {name: proj, key: metrics-token}
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            initialDelaySeconds: 30
            timeoutSeconds: 5
---
apiVersion: v1
kind: Service
metadata:
  name: proj-metrics
spec:
  selector: {app: proj-metrics}
  ports:
    - {name: metrics, port: 5555, targetPort: metrics}
---
# Gives Prometheus the address of each worker.
apiVersion: v1
kind: Service
metadata:
  name: proj-workers
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: proj-worker}
