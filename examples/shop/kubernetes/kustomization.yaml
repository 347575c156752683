# Needs PostgreSQL, an Ingress that terminates TLS for the Service shop-site, the Prometheus operator, KEDA, and this:
#
#   kubectl create secret generic shop --from-literal=PGPASSWORD=... --from-literal=SHOP_SECRET_KEY=... \
#       --from-literal=CELERY_CONSOLE_METRICS_TOKEN=...
#
# To release, set newTag and run:
#
#   kubectl delete job shop-migrate --ignore-not-found && kubectl apply -k .
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [migrate.yaml, site.yaml, worker.yaml, scheduler.yaml, scraping.yaml, autoscaling.yaml]
images:
  - {name: shop, newName: registry.example.com/shop, newTag: "1.0"}
configMapGenerator:
  - name: shop
    literals:
      - PGHOST=postgres.example.com
      - PGUSER=shop
      - PGSSLMODE=require
      - SHOP_HOSTS=shop.example.com,localhost
      - SHOP_BEHIND_TLS_PROXY=1
      - SHOP_PAYMENT_URL=https://payments.example.com
      - SHOP_SMTP_HOST=mail.example.com
