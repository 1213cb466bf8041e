apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: sprawlusers.sprawl.io
spec:
  group: sprawl.io
  scope: Namespaced
  names: { kind: SprawlUser, plural: sprawlusers, categories: [sprawl] }
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources:
        status: {}
      additionalPrinterColumns:
        - { name: Cluster, type: string, jsonPath: .spec.cluster }
        - { name: Status, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].reason' }
        - { name: Age, type: date, jsonPath: .metadata.creationTimestamp }
        - { name: Message, type: string, priority: 1, jsonPath: '.status.conditions[?(@.type=="Ready")].message' }
      schema:
        openAPIV3Schema:
          description: A user with exactly these rights. Its token is in the Secret NAME-token.
          type: object
          required: [spec]
          properties:
            spec:
              type: object
              required: [cluster]
              x-kubernetes-validations:
                - { rule: self.cluster == oldSelf.cluster, fieldPath: .cluster, message: is immutable }
                - rule: has(self.name) == has(oldSelf.name) && (!has(self.name) || self.name == oldSelf.name)
                  fieldPath: .name
                  message: is immutable
              properties:
                cluster: { type: string, maxLength: 50, pattern: '^[a-z][-a-z0-9]*$' }
                name:
                  description: Defaults to metadata.name.
                  type: string
                  maxLength: 255
                  pattern: '^[A-Za-z0-9_][-A-Za-z0-9_.@+]*$'
                deletionPolicy: { type: string, enum: [Retain, Delete], default: Delete }
                admin: { type: boolean }
                monitor: { type: boolean }
                publish: &patterns
                  type: array
                  maxItems: 1000
                  items: { type: string, maxLength: 249, pattern: '^[-A-Za-z0-9_~.*>]+$' }
                read: *patterns
                fetch: *patterns
                describe: *patterns
                manage: *patterns
                subscriptions:
                  type: array
                  maxItems: 1000
                  items: { type: string, maxLength: 249, pattern: '^[-A-Za-z0-9_~.*:/@+]+$' }
                quotas:
                  description: 0 means unlimited. Rates are per second and node.
                  type: object
                  properties:
                    requestRate: &quota { type: integer, minimum: 0 }
                    publishRate: *quota
                    readRate: *quota
                    connections: *quota
                    partitions: *quota
                    storedBytes: *quota
                overlapSeconds:
                  description: How long the old token stays valid after its Secret is deleted.
                  type: integer
                  minimum: 0
                  maximum: 3162240000
                  default: 3600
            status:
              type: object
              properties:
                observedGeneration: { type: integer }
                conditions:
                  type: array
                  items: { type: object, x-kubernetes-preserve-unknown-fields: true }
