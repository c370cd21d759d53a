# Generated from meshq/formats/mesh_service.py by `python -m scripts.gen_crds`. Do not edit.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: meshserviceclaims.meshq.io
  labels:
    app.kubernetes.io/part-of: meshq
spec:
  group: meshq.io
  scope: Cluster
  names:
    kind: MeshServiceClaim
    plural: meshserviceclaims
    singular: meshserviceclaim
    categories:
    - meshq
  versions:
  - name: v1alpha1
    served: true
    storage: true
    subresources:
      status: {}
    additionalPrinterColumns:
    - name: Owner
      type: string
      jsonPath: .spec.namespace
    - name: Ready
      type: string
      jsonPath: .status.conditions[?(@.type=="Ready")].status
    - name: Reason
      type: string
      jsonPath: .status.conditions[?(@.type=="Ready")].reason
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
        description: Assigns the service name that is this resource's name to a
          namespace. Delete the resource to release the name.
        required:
        - spec
        properties:
          spec:
            type: object
            required:
            - namespace
            x-kubernetes-preserve-unknown-fields: true
            properties:
              namespace:
                type: string
                description: The namespace that owns the service name. It cannot
                  be changed.
                x-kubernetes-validations:
                - rule: self == oldSelf
                  message: 'cannot be changed: delete the claim and create a new one'
              privileged:
                type: boolean
                description: Whether the service's MeshService may use `logs`,
                  `from`, `to` and `replies` in its `access` block. These keys
                  can reach the queues and event logs of other services.
            description: Assigns the service name that is this resource's name
              to a namespace. Delete the resource to release the name.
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
                    lastTransitionTime: &id002
                      type: string
                      format: date-time
                description: "`Ready`: the service's users and Secret exist."
              acceptedAccess:
                type: string
                description: The last accepted `access` block of the
                  MeshService, as JSON.
              secret:
                type: object
                description: The Secret that the controller created.
                properties:
                  uid: *id001
                  creationTimestamp: *id002
