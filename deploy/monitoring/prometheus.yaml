# Prometheus configuration for Kubernetes: scrapes every sidecar, the control plane and RabbitMQ. The control API reports
# on Redis. The alert rules are in alerts.yaml.
#
# With the Prometheus Operator, put these jobs in `additionalScrapeConfigs`.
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
  - job_name: meshq-control-plane
    kubernetes_sd_configs: [{role: pod, namespaces: {names: [meshq]}}]
    # The webhook's certificate names its Service, not its pods. A scrape sends no credentials.
    tls_config: {insecure_skip_verify: true}
    relabel_configs:
      - source_labels: [__meta_kubernetes_pod_label_app_kubernetes_io_name, __meta_kubernetes_pod_container_port_name]
        regex: meshq-control;http|meshq-controller;health|meshq-webhook;https
        action: keep
      - {source_labels: [__meta_kubernetes_pod_container_port_name], regex: (https), target_label: __scheme__}
      - {source_labels: [__meta_kubernetes_pod_name], target_label: instance}
  - job_name: meshq-rabbitmq
    # Every node of the bundled RabbitMQ. For your own, change the targets but keep the job's name, which alerts use.
    scheme: https
    # A scrape sends no credentials. To verify the server, mount ca.crt of the Secret meshq-tls, and set `ca_file` and
    # `server_name: meshq-rabbitmq.meshq` instead.
    tls_config: {insecure_skip_verify: true}
    metrics_path: /metrics/detailed
    params: {family: [node_coarse_metrics, node_metrics, queue_coarse_metrics]}
    kubernetes_sd_configs: [{role: pod, namespaces: {names: [meshq]}}]
    relabel_configs:
      - {source_labels: [__meta_kubernetes_pod_container_port_number], regex: "15691", action: keep}
      - {source_labels: [__meta_kubernetes_pod_name], target_label: instance}
