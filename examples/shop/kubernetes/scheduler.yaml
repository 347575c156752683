# Schedulers agree through the database, so two may run during a rollout, and each due task is sent once.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop-scheduler
spec:
  replicas: 1
  selector:
    matchLabels: {app: shop-scheduler}
  template:
    metadata:
      labels: {app: shop-scheduler}
    spec:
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
        - name: scheduler
          image: shop
          command: [celeriac, -A, shop, beat, --loglevel=info]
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
