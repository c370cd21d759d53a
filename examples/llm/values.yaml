# Chart values that enable the gateway. `config` is a copy of gateway.yaml.
gateway:
  enabled: true
  config: |
    listeners:
      - port: 8080
    routes:
      - rules:
          - matches: [{path: /generate, method: POST}]
            timeouts: {request: 5m}
            maxBody: 64KiB
            backendRefs: [llm]
          - backendRefs: [web]
