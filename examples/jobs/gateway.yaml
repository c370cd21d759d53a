# yaml-language-server: $schema=../../docs/schemas/gateway.schema.json
listeners:
  - port: 8080
routes:
  - rules:
      - matches: [{path: /convert}]
        mode: async
        backendRefs: [documents]
