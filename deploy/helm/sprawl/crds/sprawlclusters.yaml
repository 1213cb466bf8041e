apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: sprawlclusters.sprawl.io
spec:
  group: sprawl.io
  scope: Namespaced
  names: { kind: SprawlCluster, plural: sprawlclusters, categories: [sprawl] }
  versions:
    - name: v1alpha1
      served: true
      storage: true
      subresources:
        status: {}
        scale:
          specReplicasPath: .spec.replicas
          statusReplicasPath: .status.replicas
          labelSelectorPath: .status.selector
      additionalPrinterColumns:
        - { name: Desired, type: integer, jsonPath: .spec.replicas }
        - { name: Ready, type: integer, jsonPath: .status.readyReplicas }
        - { name: Up-to-date, type: integer, jsonPath: .status.updatedReplicas }
        - { name: Available, type: string, jsonPath: '.status.conditions[?(@.type=="Available")].status' }
        - { name: Status, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].reason' }
        - { name: Version, type: string, jsonPath: .status.version }
        - { name: Level, type: integer, jsonPath: .status.featureLevel }
        - { name: Upgrade, type: string, jsonPath: .status.upgrade }
        - { name: Age, type: date, jsonPath: .metadata.creationTimestamp }
        - { name: Nodes, type: string, priority: 1, jsonPath: .status.nodeSummary }
        - { name: Message, type: string, priority: 1, jsonPath: '.status.conditions[?(@.type=="Ready")].message' }
      schema:
        openAPIV3Schema:
          description: A cluster of Sprawl nodes.
          type: object
          required: [spec]
          properties:
            metadata:
              type: object
              properties:
                name: { type: string, maxLength: 50, pattern: '^[a-z]([-a-z0-9]*[a-z0-9])?$' }
            spec:
              type: object
              required: [image]
              x-kubernetes-validations:
                - rule: has(self.cloud) || !has(oldSelf.cloud)
                  fieldPath: .cloud
                  message: the cloud tier cannot be disabled
                - rule: >-
                    self.tls.enabled || !has(self.kafka.listeners) ||
                    self.kafka.listeners.all(l, !has(l.tls) || !l.tls)
                  fieldPath: .kafka.listeners
                  message: tls needs tls.enabled to be true
                - rule: >-
                    self.authentication.enabled || !has(self.kafka.listeners) ||
                    self.kafka.listeners.all(l, has(l.authentication) ? !l.authentication : !has(l.external))
                  fieldPath: .kafka.listeners
                  message: authentication.enabled is false, so set authentication to false to allow anonymous clients
                - rule: >-
                    !has(self.kafka.listeners) || self.kafka.listeners.all(l,
                    self.kafka.listeners.exists_one(other, other.port == l.port) &&
                    !(l.port in [self.ports.http, self.ports.health, self.ports.admin, self.ports.peer, self.ports.kafka]))
                  fieldPath: .kafka.listeners
                  message: each port must differ from the others and from those in ports
                - rule: >-
                    !self.sqs.enabled ||
                    !(self.sqs.port in [self.ports.http, self.ports.health, self.ports.admin, self.ports.peer, self.ports.kafka]) &&
                    (!has(self.kafka.listeners) || self.kafka.listeners.all(l, l.port != self.sqs.port))
                  fieldPath: .sqs.port
                  message: must differ from the other ports
              properties:
                image: { type: string, pattern: '^\S+$' }
                imagePullPolicy: { type: string, enum: [Always, IfNotPresent, Never], default: IfNotPresent }
                finalizeVersion:
                  description: >-
                    Finalizes an upgrade once every pod is ready and runs exactly this version, such
                    as 0.8.0. After that, image cannot be reverted to an earlier release.
                  type: string
                  maxLength: 64
                  pattern: '^[0-9]+\.[0-9]+\.[0-9]+\S*$'
                replicas:
                  description: The number of nodes. It cannot be lowered below 3.
                  type: integer
                  minimum: 1
                  maximum: 1024
                  default: 3
                  x-kubernetes-validations:
                    - { rule: self >= 3 || self >= oldSelf, message: cannot scale down below 3 }
                resources:
                  type: object
                  default: { requests: { cpu: 250m, memory: 512Mi }, limits: { memory: 1Gi } }
                  properties:
                    requests: &quantities
                      type: object
                      additionalProperties:
                        x-kubernetes-int-or-string: true
                        pattern: '^[0-9]*\.?[0-9]+([mkMGTP]|[KMGTP]i)?$'
                    limits: *quantities
                storage:
                  type: object
                  default: {}
                  x-kubernetes-validations:
                    - rule: >-
                        has(self.storageClassName) == has(oldSelf.storageClassName) &&
                        (!has(self.storageClassName) || self.storageClassName == oldSelf.storageClassName)
                      fieldPath: .storageClassName
                      message: is immutable
                  properties:
                    size:
                      description: Size of each volume. Smaller volumes are expanded, and none shrinks.
                      type: string
                      pattern: '^([1-9][0-9]*(\.[0-9]+)?|0\.[0-9]*[1-9]0*)[MGTP]i?$'
                      default: 10Gi
                    storageClassName: { description: Immutable., type: string, maxLength: 253 }
                    deletionPolicy:
                      description: What happens to the volumes when the cluster is deleted.
                      type: string
                      enum: [Retain, Delete]
                      default: Retain
                tls:
                  description: >-
                    secretName names a Secret with your tls.crt, tls.key and, for a private CA, ca.crt. It
                    replaces the generated certificate for clients, which dnsNames extends.
                  type: object
                  default: {}
                  x-kubernetes-validations: &secretNeedsEnabled
                    - rule: self.enabled || !has(self.secretName)
                      fieldPath: .secretName
                      message: needs enabled to be true
                  properties:
                    enabled: &enabled
                      description: Immutable.
                      type: boolean
                      default: true
                      x-kubernetes-validations:
                        - { rule: self == oldSelf, message: is immutable }
                    secretName: &name { type: string, maxLength: 253, pattern: '^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$' }
                    dnsNames:
                      type: array
                      maxItems: 100
                      items: { type: string, maxLength: 253, pattern: '^(\*\.)?([-A-Za-z0-9]+\.)*[A-Za-z][-A-Za-z0-9]*$' }
                    validityDays: { type: integer, minimum: 1, maximum: 825, default: 90 }
                authentication:
                  description: secretName names a Secret whose auth.conf has additional rules.
                  type: object
                  default: {}
                  x-kubernetes-validations: *secretNeedsEnabled
                  properties:
                    enabled: *enabled
                    secretName: *name
                cloud:
                  description: >-
                    The cloud tier, which cannot be removed. secretName names a Secret with accessKey and
                    secretKey; changing them restarts the pods.
                  type: object
                  required: [endpoint, bucket]
                  x-kubernetes-validations:
                    - rule: has(self.secretName) == (self.credentials == 'static')
                      fieldPath: .secretName
                      message: is required with static credentials and not allowed with others
                    - rule: self.credentials != 'static' || !has(self.credentialsEndpoint)
                      fieldPath: .credentialsEndpoint
                      message: is not allowed with static credentials
                    - rule: self.credentials == 'web-identity' || !has(self.roleArn)
                      fieldPath: .roleArn
                      message: requires web-identity credentials
                  properties:
                    endpoint: { type: string, minLength: 1 }
                    bucket: *name
                    region: { type: string }
                    credentials: { type: string, enum: [static, web-identity, instance-role], default: static }
                    credentialsEndpoint:
                      description: URL of STS (web-identity) or of the metadata service (instance-role).
                      type: string
                      pattern: '^https?://[^\s@?#]+$'
                    roleArn:
                      description: The role to assume with the pod's service account token.
                      type: string
                      pattern: '^arn:\S+$'
                    secretName: *name
                kafka:
                  type: object
                  default: {}
                  properties:
                    enabled:
                      description: The Kafka listener for clients inside Kubernetes.
                      type: boolean
                      default: false
                    listeners:
                      description: Named listeners. tls and authentication default to those of the cluster.
                      type: array
                      maxItems: 8
                      x-kubernetes-list-type: map
                      x-kubernetes-list-map-keys: [name]
                      items:
                        type: object
                        required: [name, port]
                        properties:
                          name:
                            type: string
                            maxLength: 8
                            pattern: '^[a-z][a-z0-9]*$'
                            x-kubernetes-validations:
                              - { rule: "!(self in ['peers', 'ssl'])", message: is reserved }
                          port: { type: integer, minimum: 1024, maximum: 65535 }
                          tls: { type: boolean }
                          authentication: { type: boolean }
                          external:
                            description: Gives each pod a service, which it advertises as POD.DOMAIN.
                            type: object
                            required: [domain]
                            properties:
                              domain: { type: string, maxLength: 190, pattern: '^([-a-z0-9]+\.)*[a-z][-a-z0-9]*$' }
                              type: { type: string, enum: [LoadBalancer, ClusterIP], default: LoadBalancer }
                              advertisedPort: { type: integer, minimum: 1, maximum: 65535 }
                              annotations: { type: object, additionalProperties: { type: string } }
                autoscaling:
                  description: Lets the operator change replicas according to the load predictor.
                  type: object
                  required: [maxReplicas]
                  x-kubernetes-validations:
                    - rule: self.minReplicas <= self.maxReplicas
                      fieldPath: .maxReplicas
                      message: must be at least minReplicas
                  properties:
                    minReplicas: { type: integer, minimum: 3, default: 3 }
                    maxReplicas: { type: integer, maximum: 1024 }
                    cooldownSeconds: { type: integer, minimum: 1, default: 1800 }
                pushSecretName:
                  description: A Secret with the signing secrets of webhooks.
                  type: string
                  maxLength: 253
                  pattern: '^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$'
                caSecretName:
                  description: A Secret whose ca.crt has additional CAs to trust for the bucket, JWKS and webhooks.
                  type: string
                  maxLength: 253
                  pattern: '^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$'
                service:
                  description: The service for clients.
                  type: object
                  default: {}
                  properties:
                    type: { type: string, enum: [ClusterIP, NodePort, LoadBalancer], default: ClusterIP }
                    annotations: &strings { type: object, additionalProperties: { type: string } }
                sqs:
                  description: The SQS API, on the service for clients.
                  type: object
                  default: { enabled: false, port: 9324 }
                  properties:
                    enabled: { type: boolean, default: false }
                    port: { type: integer, minimum: 1024, maximum: 65535, default: 9324 }
                ports:
                  description: Immutable.
                  type: object
                  default: { http: 8080, health: 8081, admin: 8082, peer: 7946, kafka: 9092 }
                  x-kubernetes-validations:
                    - { rule: self == oldSelf, message: is immutable }
                    - rule: >-
                        [self.http, self.health, self.peer, self.kafka].all(a,
                        [self.http, self.health, self.peer, self.kafka, self.admin].exists_one(b, a == b))
                      message: must all differ
                  properties:
                    http: { type: integer, minimum: 1024, maximum: 65535, default: 8080 }
                    health: { type: integer, minimum: 1024, maximum: 65535, default: 8081 }
                    admin: { type: integer, minimum: 1024, maximum: 65535, default: 8082 }
                    peer: { type: integer, minimum: 1024, maximum: 65535, default: 7946 }
                    kafka: { type: integer, minimum: 1024, maximum: 65535, default: 9092 }
                env:
                  description: Other node settings, as container environment variables.
                  type: array
                  maxItems: 200
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [name]
                  items:
                    type: object
                    required: [name]
                    properties:
                      name:
                        type: string
                        maxLength: 128
                        x-kubernetes-validations:
                          - rule: >-
                              !self.matches('^SPRAWL_(NODE_ID|PROCESSES|HTTP_PORT|DATA_DIR|AUTH_FILE|TLS_(CERT|KEY)|CLUSTER_.*)$') &&
                              !self.matches('^SPRAWL_(BIND|ADVERTISE|HEALTH|KAFKA|SQS)_(ADDR|PORT)$') &&
                              !self.matches('^SPRAWL_(STORAGE_(DISK_)?PATH|KAFKA_.*LISTENER.*)$')
                            message: is managed by the operator
                      value: { type: string }
                      valueFrom: &object { type: object, x-kubernetes-preserve-unknown-fields: true }
                pod:
                  description: Fields to copy to the pod template.
                  type: object
                  properties:
                    labels: *strings
                    annotations: *strings
                    nodeSelector: *strings
                    affinity: *object
                    tolerations: { type: array, items: *object }
                    imagePullSecrets: { type: array, items: *object }
                    priorityClassName: *name
                    serviceAccountName: *name
            status:
              type: object
              properties:
                replicas: { type: integer }
                readyReplicas: { type: integer }
                updatedReplicas: { type: integer }
                selector: { type: string }
                url: { type: string }
                nodeIds: *strings
                version:
                  description: The versions that the responding nodes run, separated by commas.
                  type: string
                featureLevel:
                  description: The lowest feature level of any node. Nodes before 0.6.0 report none.
                  type: integer
                upgrade:
                  description: Pending means that every node is upgraded, and can still be rolled back.
                  type: string
                  enum: [None, InProgress, Pending]
                nodes:
                  type: array
                  items:
                    type: object
                    properties:
                      pod: { type: string }
                      version: { type: string }
                      featureLevel: { type: integer }
                nodeSummary:
                  description: The same as nodes, as POD=VERSION/LEVEL.
                  type: string
                lastScaleTime: { type: string, format: date-time }
                removal:
                  description: The pod that a scale-down is removing.
                  type: object
                  properties:
                    ordinal: { type: integer }
                    nodeId: { type: string }
                observedGeneration: { type: integer }
                conditions:
                  type: array
                  items: { type: object, x-kubernetes-preserve-unknown-fields: true }
