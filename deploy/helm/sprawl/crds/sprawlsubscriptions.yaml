apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: sprawlsubscriptions.sprawl.io
spec:
  group: sprawl.io
  scope: Namespaced
  names: { kind: SprawlSubscription, plural: sprawlsubscriptions, categories: [sprawl] }
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources:
        status: {}
      additionalPrinterColumns:
        - { name: Cluster, type: string, jsonPath: .spec.cluster }
        - { name: Topics, type: string, jsonPath: .spec.topics }
        - { name: Status, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].reason' }
        - { name: Age, type: date, jsonPath: .metadata.creationTimestamp }
        - { name: Message, type: string, priority: 1, jsonPath: '.status.conditions[?(@.type=="Ready")].message' }
      schema:
        openAPIV3Schema:
          description: A subscription. Omitted settings are reset to their defaults.
          type: object
          required: [spec]
          properties:
            spec:
              type: object
              required: [cluster, topics]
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
                  maxLength: 244
                  pattern: '^[-A-Za-z0-9_~]+(\.[-A-Za-z0-9_~]+)*$'
                deletionPolicy: { type: string, enum: [Retain, Delete], default: Retain }
                topics:
                  type: array
                  minItems: 1
                  maxItems: 1000
                  items:
                    type: string
                    maxLength: 249
                    pattern: '^(([-A-Za-z0-9_~]+|\*)\.)*([-A-Za-z0-9_~]+|\*|>)$'
                from: { type: string, description: The start position. Changing it does not seek. }
                ack: { type: string, enum: [explicit, auto, none] }
                leaseSeconds: { type: number, minimum: 0.1, maximum: 43200 }
                maxInFlight: { type: integer, minimum: 1, maximum: 2000 }
                retry: { type: array, maxItems: 32, items: { type: number, minimum: 0, maximum: 43200 } }
                maxAttempts: { type: integer, minimum: 0, maximum: 10000 }
                deadLetter: { type: string, maxLength: 249 }
                order: { type: string, enum: [key, none] }
                fair: { type: boolean }
                maxInFlightPerKey: { type: integer, minimum: 0, maximum: 2000 }
                onFull: { type: string, enum: [block, drop_oldest, disconnect] }
                holdRetention: { type: boolean }
                maxRate: { type: number, minimum: 0, maximum: 1000000 }
                filter:
                  type: object
                  properties:
                    headers: &headers { type: object, additionalProperties: { type: string } }
                push:
                  type: object
                  required: [url]
                  properties:
                    url: { type: string }
                    secretRef: { type: string }
                    headers: *headers
                    concurrency: { type: integer, minimum: 1, maximum: 512 }
            status:
              type: object
              properties:
                observedGeneration: { type: integer }
                conditions:
                  type: array
                  items: { type: object, x-kubernetes-preserve-unknown-fields: true }
