# There is no `replicas`, because autoscaling.yaml sets it.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop-worker
spec:
  strategy:
    rollingUpdate: {maxUnavailable: 0}
  selector:
    matchLabels: {app: shop-worker}
  template:
    metadata:
      labels: {app: shop-worker}
    spec:
      terminationGracePeriodSeconds: 65  # longer than --grace, which covers the time limit of a task
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
      volumes:
        - {name: tmp, emptyDir: {}}
      initContainers:
        - name: await-migration
          image: shop
          command: [sh, -c, "until python manage.py migrate --check; do sleep 2; done"]
          envFrom:
            - configMapRef: {name: shop}
            - secretRef: {name: shop}
          resources:
            requests: {cpu: 100m, memory: 128Mi}
            limits: {memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
      containers:
        - name: worker
          image: shop
          command: [celeriac, -A, shop, worker, --concurrency=4, --grace=60, --loglevel=info, --log-json]
          args: [--http-host=0.0.0.0, --http-port=9100]
          envFrom:
            - configMapRef: {name: shop}
            - secretRef: {name: shop}
          resources:
            requests: {cpu: 500m, memory: 512Mi}
            limits: {memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
          ports:
            - {name: metrics, containerPort: 9100}
          startupProbe:
            httpGet: {path: /healthz, port: metrics}
            periodSeconds: 2
            failureThreshold: 60
          # A rollout continues once the new worker has reached the database.
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {path: /healthz, port: metrics}
            timeoutSeconds: 5
