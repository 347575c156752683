apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop-site
spec:
  replicas: 2
  strategy:
    rollingUpdate: {maxUnavailable: 0}
  selector:
    matchLabels: {app: shop-site}
  template:
    metadata:
      labels: {app: shop-site}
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
        - name: site
          image: shop
          command: [gunicorn, --bind=0.0.0.0:8000]
          envFrom:
            - configMapRef: {name: shop}
            - secretRef: {name: shop}
          resources:
            requests: {cpu: 250m, memory: 256Mi}
            limits: {memory: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
          ports:
            - {name: http, containerPort: 8000}
          # Requests still arrive until the Ingress has learned that the pod ends.
          lifecycle:
            preStop:
              exec: {command: [sleep, "5"]}
          readinessProbe:
            httpGet:
              path: /healthz
              port: http
              httpHeaders: [{name: Host, value: localhost}]
            timeoutSeconds: 5
          livenessProbe:
            httpGet:
              path: /healthz
              port: http
              httpHeaders: [{name: Host, value: localhost}]
            timeoutSeconds: 5
            initialDelaySeconds: 30
---
apiVersion: v1
kind: Service
metadata:
  name: shop-site
spec:
  selector: {app: shop-site}
  ports:
    - {name: http, port: 80, targetPort: http}
