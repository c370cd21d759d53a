# Prometheus configuration for Kubernetes: scrapes every sidecar, `meshq signals` and RabbitMQ. The alert rules are in
# alerts.yaml.
#
# With the Prometheus Operator, use a PodMonitor for the port `meshq-admin` and a ServiceMonitor for the Service
# `meshq-signals` instead.
rule_files: [alerts.yaml]
scrape_configs:
  - job_name: meshq
    kubernetes_sd_configs: [{role: pod}]
    relabel_configs:
      # The admin port that `meshq inject` declares on each sidecar container.
      - {source_labels: [__meta_kubernetes_pod_container_port_name], regex: meshq-admin, action: keep}
      - {source_labels: [__meta_kubernetes_namespace], target_label: namespace}
      - {source_labels: [__meta_kubernetes_pod_name], target_label: pod}
  - job_name: meshq-signals
    # The part after the dot is the namespace in which meshq is installed.
    dns_sd_configs: [{names: [meshq-signals.meshq], type: A, port: 3592}]
  - job_name: meshq-rabbitmq
    # Every node of the bundled RabbitMQ, for MeshqDelayQueueStalled. For your own RabbitMQ, change the targets.
    scheme: https
    # A scrape sends no credentials. To verify the server, mount ca.crt of the Secret meshq-tls, and set `ca_file` and
    # `server_name: meshq-rabbitmq.meshq` instead.
    tls_config: {insecure_skip_verify: true}
    metrics_path: /metrics/detailed
    params: {family: [queue_coarse_metrics]}
    kubernetes_sd_configs: [{role: pod, namespaces: {names: [meshq]}}]
    relabel_configs:
      - {source_labels: [__meta_kubernetes_pod_container_port_number], regex: "15691", action: keep}
