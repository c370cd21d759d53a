# Generated from meshq/formats/mesh_service.py by `python -m scripts.gen_crds`. Do not edit.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: meshservices.meshq.io
  labels:
    app.kubernetes.io/part-of: meshq
spec:
  group: meshq.io
  scope: Namespaced
  names:
    kind: MeshService
    plural: meshservices
    singular: meshservice
    categories:
    - meshq
  versions:
  - name: v1alpha1
    served: true
    storage: true
    subresources:
      status: {}
    additionalPrinterColumns:
    - name: Accepted
      type: string
      jsonPath: .status.conditions[?(@.type=="Accepted")].status
    - name: Ready
      type: string
      jsonPath: .status.conditions[?(@.type=="Ready")].status
    - name: Reason
      type: string
      jsonPath: .status.conditions[?(@.type=="Ready")].reason
    - name: Scaling
      type: string
      jsonPath: .status.scaling.state
    - name: Message
      type: string
      jsonPath: .status.conditions[?(@.type=="Ready")].message
      priority: 1
    - name: Age
      type: date
      jsonPath: .metadata.creationTimestamp
    schema:
      openAPIV3Schema:
        type: object
        description: The access, route and scaling policy of the service that
          has this resource's name. Each block is optional.
        x-kubernetes-preserve-unknown-fields: true
        properties:
          spec:
            type: object
            x-kubernetes-preserve-unknown-fields: true
            properties:
              access:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                properties:
                  calls:
                    x-kubernetes-preserve-unknown-fields: true
                    nullable: true
                    description: The services that this service may call, or
                      `"*"` for all.
                  publishes:
                    x-kubernetes-preserve-unknown-fields: true
                    nullable: true
                    description: The events that this service may publish, as
                      names or patterns such as `orders.*`, or `"*"` for all.
                  subscribes:
                    x-kubernetes-preserve-unknown-fields: true
                    nullable: true
                    description: The events that this service may subscribe to,
                      as names or patterns such as `payments.#`, or `"*"` for
                      all.
                  logs:
                    type: array
                    items:
                      type: string
                    nullable: true
                    description: The events for which this service may create an
                      event log, a stream for replay (MESHQ_LOG_EVENTS).
                  from:
                    x-kubernetes-preserve-unknown-fields: true
                    nullable: true
                    description: The queues, exchanges and streams outside the
                      mesh that this service may consume from.
                  to:
                    x-kubernetes-preserve-unknown-fields: true
                    nullable: true
                    description: The queues and exchanges outside the mesh that
                      this service may publish to.
                  replies:
                    type: boolean
                    description: Whether this service may send replies to
                      external AMQP clients that set `reply_to`.
                description: "What the service may call, publish and subscribe to.
                  Anything that is not listed is denied. Without this block, the Helm
                  value `defaultAccess` applies. The keys `logs`, `from`, `to` and
                  `replies` require `privileged: true` in the service's MeshServiceClaim."
                nullable: true
              route:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                properties:
                  current:
                    x-kubernetes-int-or-string: true
                    nullable: true
                    description: 'The major version that gets unversioned calls if
                      there are no `weights`. Default: chosen by the registry.'
                  weights:
                    type: object
                    maxProperties: 100
                    additionalProperties:
                      type: integer
                      minimum: 0
                      maximum: 1000000
                    nullable: true
                    description: 'The traffic split for unversioned calls and events,
                      by major version: `{"1": 90, "2": 10}`.'
                  sticky:
                    type: string
                    nullable: true
                    description: 'Sticky routing: `header:X-User` sends all requests
                      with the same value of that header to the same version.'
                  mirror:
                    type: object
                    required:
                    - to
                    - percent
                    x-kubernetes-preserve-unknown-fields: true
                    properties:
                      to:
                        x-kubernetes-int-or-string: true
                        description: The major version that receives the
                          mirrored requests.
                      percent:
                        type: number
                        minimum: 0
                        maximum: 100
                        description: The percentage of calls that are mirrored.
                    description: 'Sends a copy of some calls to another major version:
                      `{to: "3", percent: 5}`. That version must not already receive
                      all calls through `weights`.'
                    nullable: true
                  fallback:
                    type: array
                    maxItems: 100
                    items:
                      x-kubernetes-int-or-string: true
                    nullable: true
                    description: The major versions to use, in order of
                      preference, when the selected version has no ready
                      instance.
                  whenAbsent:
                    type: string
                    enum:
                    - wait
                    - fallback
                    - fail
                    description: 'What to do when no instance is ready: queue the
                      call (`wait`), use `fallback`, or `fail`. Default: `fallback`
                      if that list is set, otherwise `wait`.'
                    nullable: true
                  deprecated:
                    type: object
                    maxProperties: 100
                    additionalProperties:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                      properties:
                        since:
                          type: string
                          nullable: true
                          description: 'When the version was deprecated. Default:
                            the time at which a route policy first marked it as deprecated.'
                        sunset:
                          type: string
                          nullable: true
                          description: 'When the version will be removed: `2027-01-31`
                            or `2027-01-31T12:00:00Z`. It must not be before `since`.'
                        link:
                          type: string
                          maxLength: 2000
                          nullable: true
                          description: The URL of a migration guide.
                      description: A deprecation notice, sent to callers in the
                        Deprecation, Sunset and Link headers (RFC 9745, RFC
                        8594).
                      nullable: true
                    nullable: true
                    description: 'The deprecated major versions: `{"1": {sunset: 2027-01-31}}`.'
                  timeout:
                    type: string
                    nullable: true
                    description: The default timeout for calls that do not
                      specify one. At most 24h.
                  retry:
                    x-kubernetes-preserve-unknown-fields: true
                    nullable: true
                    description: 'Retries of durable calls: `{attempts: 5, delays:
                      [1s, 5s]}`, or the short form `5:1s,5s`.'
                  backlogLimit:
                    type: integer
                    minimum: 0
                    maximum: 2147483647
                    nullable: true
                    description: The maximum number of queued messages. Further
                      calls are rejected with `overloaded`.
                  fastPath:
                    type: boolean
                    nullable: true
                    description: Send request-reply calls to a ready instance's
                      own queue, and to the shared queue only if they must wait.
                  allow:
                    type: array
                    maxItems: 1000
                    items:
                      type: string
                    nullable: true
                    description: 'The services that may call this one. Default: all.
                      An empty list allows none.'
                description: 'The route policy: which version gets which calls, and
                  who may call. It replaces `meshq route set`.'
                nullable: true
              scale:
                type: object
                x-kubernetes-preserve-unknown-fields: true
                properties:
                  wait:
                    type: string
                    nullable: true
                    description: 'The target for the maximum time that a message waits
                      in the queue before an instance takes it. Default: 10s.'
                  quantile:
                    type: number
                    nullable: true
                    description: 'The fraction of messages whose queueing time must
                      be within `wait`: above 0 and below 1. Default: 0.95.'
                  max:
                    type: integer
                    minimum: 1
                    maximum: 10000
                    nullable: true
                    description: 'The maximum number of replicas. Default: 20.'
                  min:
                    type: integer
                    minimum: 0
                    maximum: 10000
                    nullable: true
                    description: 'The minimum number of replicas, at most `max`. Default:
                      0.'
                  lead:
                    type: string
                    nullable: true
                    description: 'The startup time of a replica, from the scale-up
                      to its first message. Default: measured.'
                  idle:
                    type: string
                    nullable: true
                    description: 'How long a version must be idle before it is scaled
                      to zero. Default: 3m, or ten times the mean service time if
                      that is longer.'
                  stabilization:
                    type: string
                    nullable: true
                    description: 'The scale-down stabilization window: how long the
                      desired replica count must stay lower before it applies. Default:
                      5m, or twice the startup time (`lead`) if that is longer.'
                  versions:
                    type: object
                    maxProperties: 100
                    additionalProperties:
                      type: object
                      x-kubernetes-preserve-unknown-fields: true
                      properties:
                        wait:
                          type: string
                          nullable: true
                          description: 'The target for the maximum time that a message
                            waits in the queue before an instance takes it. Default:
                            10s.'
                        quantile:
                          type: number
                          nullable: true
                          description: 'The fraction of messages whose queueing time
                            must be within `wait`: above 0 and below 1. Default: 0.95.'
                        max:
                          type: integer
                          minimum: 1
                          maximum: 10000
                          nullable: true
                          description: 'The maximum number of replicas. Default: 20.'
                        min:
                          type: integer
                          minimum: 0
                          maximum: 10000
                          nullable: true
                          description: 'The minimum number of replicas, at most `max`.
                            Default: 0.'
                        lead:
                          type: string
                          nullable: true
                          description: 'The startup time of a replica, from the scale-up
                            to its first message. Default: measured.'
                        idle:
                          type: string
                          nullable: true
                          description: 'How long a version must be idle before it
                            is scaled to zero. Default: 3m, or ten times the mean
                            service time if that is longer.'
                        stabilization:
                          type: string
                          nullable: true
                          description: 'The scale-down stabilization window: how long
                            the desired replica count must stay lower before it applies.
                            Default: 5m, or twice the startup time (`lead`) if that
                            is longer.'
                      description: The autoscaling targets of one version of a
                        service.
                    nullable: true
                    description: 'Overrides of these targets for individual major
                      versions: `{"1": {max: 2}}`.'
                description: 'The autoscaling targets: `{min: 0, max: 20, wait: 10s}`.'
                nullable: true
            description: The access, route and scaling policy of the service
              that has this resource's name. Each block is optional.
            nullable: true
          status:
            type: object
            description: The state that the controller reports.
            properties:
              conditions:
                type: array
                x-kubernetes-list-type: map
                x-kubernetes-list-map-keys:
                - type
                items:
                  type: object
                  required:
                  - type
                  - status
                  properties:
                    type: &id001
                      type: string
                    status: *id001
                    reason: *id001
                    message: *id001
                    observedGeneration:
                      type: integer
                      format: int64
                    lastTransitionTime:
                      type: string
                      format: date-time
                description: '`Accepted`: the namespace owns the name, and the spec
                  is valid. `Ready`: the spec is in effect.'
              scaling:
                type: object
                description: What `meshq signals` does with the `scale` block.
                  `state` is Active, Delegated, Pending or Failed.
                properties:
                  state: *id001
                  message: *id001
