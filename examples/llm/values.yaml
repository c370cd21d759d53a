# Chart values that enable the gateway. `config` is gateway.yaml, with the namespace added to each backend.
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
            backendRefs: [llm.llm]
          - backendRefs: [web.llm]
