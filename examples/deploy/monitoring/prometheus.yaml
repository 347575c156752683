global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yaml]

scrape_configs:
  - job_name: celeriac-console
    authorization:
      credentials_file: /etc/prometheus/secrets/metrics-token
    static_configs:
      - targets: ["proj-metrics:5555"]

  - job_name: celeriac-workers
    dns_sd_configs:
      - {names: [proj-workers.default.svc.cluster.local], type: A, port: 9100}
