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
    kubernetes_sd_configs:
      - role: pod
    relabel_configs:
      - source_labels: [__meta_kubernetes_pod_label_app, __meta_kubernetes_pod_container_port_name]
        regex: proj-worker;probes
        action: keep
