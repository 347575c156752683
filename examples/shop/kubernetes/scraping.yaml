# The queues are measured by a console, which needs no worker. With only a metrics token, it serves no pages.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop-metrics
spec:
  replicas: 1
  selector:
    matchLabels: {app: shop-metrics}
  template:
    metadata:
      labels: {app: shop-metrics}
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
      volumes:
        - {name: tmp, emptyDir: {}}
      containers:
        - name: console
          image: shop
          command: [celeriac, -A, shop, console, --read-only, --host=0.0.0.0, --port=5555]
          envFrom:
            - configMapRef: {name: shop}
            - secretRef: {name: shop}
          resources:
            requests: {cpu: 50m, memory: 128Mi}
            limits: {memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
          ports:
            - {name: metrics, containerPort: 5555}
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            initialDelaySeconds: 30
            timeoutSeconds: 5
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: shop-metrics
spec:
  selector:
    matchLabels: {app: shop-metrics}
  podMetricsEndpoints:
    - port: metrics
      authorization:
        credentials: {name: shop, key: CELERY_CONSOLE_METRICS_TOKEN}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: shop-worker
spec:
  selector:
    matchLabels: {app: shop-worker}
  podMetricsEndpoints:
    - port: metrics
