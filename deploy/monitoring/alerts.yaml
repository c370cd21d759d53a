# What somebody should look at, and with which command. docs/metrics.md explains the metrics.
groups:
  - name: messages
    rules:
      - alert: MeshqDeadLetters
        expr: sum by (reason) (increase(meshq_dead_lettered_total[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Messages could not be handled: {{ $labels.reason }}"
          description: "{{ $value | humanize }} in 10 minutes. `meshq dead list --reason {{ $labels.reason }}` shows them, `meshq dead replay` sends them again."
      - alert: MeshqHighErrorRate
        expr: |
          sum by (service) (rate(meshq_outbound_requests_total{code=~"5..|bad-gateway|deadline|no-instance|overloaded|unavailable"}[5m]))
            / sum by (service) (rate(meshq_outbound_requests_total[5m])) > 0.05
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the calls to {{ $labels.service }} fail"
          description: "`meshq instances {{ $labels.service }}` shows whether somebody is there, `meshq trace ID` what became of one call."
      - alert: MeshqBacklogTooOld
        expr: max by (topic) (meshq_scale_oldest_age_seconds) > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The oldest message of {{ $labels.topic }} has waited for {{ $value | humanizeDuration }}"
          description: "`meshq queues` shows how many wait, `meshq scale explain` why there are not more replicas."
      - alert: MeshqNoConsumers
        expr: max by (topic) (meshq_scale_ready_messages) > 0 and max by (topic) (meshq_scale_replicas) == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Messages of {{ $labels.topic }} wait, and no instance runs"
          description: "Start one, or see with `meshq scale explain` why none is started."
      - alert: MeshqMessagesLost
        expr: max_over_time(meshq_spool_lost[10m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} lost {{ $value }} spooled messages to a damaged disk"
          description: "Replace the volume of MESHQ_SPOOL_DIR. The sidecar's log names the messages."
      - alert: MeshqForgedReplies
        expr: sum by (instance) (increase(meshq_forged_replies_total[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} got answers that it had not asked for"
          description: "Its log names who sent them. Somebody may have another service's password at the broker."

  - name: instances
    rules:
      - alert: MeshqServiceUnhealthy
        expr: max by (instance) (meshq_service_panic) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Every instance of the service of {{ $labels.instance }} is unhealthy"
          description: "Its calls wait. See what its health probe needs that is away."
      - alert: MeshqAppNotReady
        expr: meshq_app_ready == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The app of {{ $labels.instance }} has not been ready for 10 minutes"
          description: "`/readyz` on the sidecar's port 3601 says why."
      - alert: MeshqCircuitOpen
        expr: meshq_circuit_open == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The app of {{ $labels.instance }} fails, and gets no durable messages"
          description: "They stay in their queue until it works again. Its own log says why it fails."

  - name: servers
    rules:
      - alert: MeshqBrokerUnavailable
        expr: meshq_broker_publishing == 0 or meshq_broker_consuming == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} cannot use the broker"
          description: "`/readyz` on the sidecar's port 3601 says why, and `meshq check` looks at the broker."
      - alert: MeshqRegistryUnavailable
        expr: meshq_registry_stale == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} works with an old picture of the mesh"
          description: "Messages go on; changes of instances and routes are not seen. `meshq check` looks at Redis."
      - alert: MeshqSpoolGrowing
        expr: deriv(meshq_spool_messages[10m]) > 0 and meshq_spool_messages > 1000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps {{ $value | humanize }} more messages a second on its disk"
          description: "The broker does not take them. At MESHQ_SPOOL_LIMIT the sidecar refuses more."
      - alert: MeshqScalingSignalStale
        expr: max by (topic) (meshq_scale_signal_stale) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Nobody knows how many replicas {{ $labels.topic }} needs"
          description: "Figures of the broker are missing: the log of `meshq signals` says which."
