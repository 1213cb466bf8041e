# A three-node cluster. The pods wait until you create the cluster secret:
#
#   kubectl apply -f deploy/kubernetes
#   kubectl -n sprawl create secret generic sprawl-cluster --from-literal=secret="$(openssl rand -hex 32)"
#
# Build `image` from the Dockerfile and push it to your registry. Raise `replicas` for more nodes.
# For fewer than three, also shorten SPRAWL_CLUSTER_SEEDS and lower SPRAWL_BOOTSTRAP_EXPECT.
#
# Clients are not authenticated, so the services are reachable only inside Kubernetes. Before you
# expose `sprawl-lb`, create this secret and enable the commented variables below:
#
#   sprawlctl token create admin --admin --file auth.conf
#   kubectl -n sprawl create secret generic sprawl-access --from-file=auth.conf,tls.crt,tls.key
apiVersion: v1
kind: Namespace
metadata:
  name: sprawl
---
# Peer discovery. Includes pods that are not ready yet.
apiVersion: v1
kind: Service
metadata:
  name: sprawl
  namespace: sprawl
  labels: { app: sprawl }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app: sprawl }
  ports:
    - { name: gossip, port: 7946, protocol: TCP }
    - { name: gossip-udp, port: 7946, protocol: UDP }
    - { name: raft, port: 7947 }
    - { name: http, port: 8080 }
    - { name: health, port: 8081 }
---
# Client traffic. Any ready node serves any request.
apiVersion: v1
kind: Service
metadata:
  name: sprawl-lb
  namespace: sprawl
  labels: { app: sprawl }
spec:
  # Change this to LoadBalancer only with authentication and TLS.
  type: ClusterIP
  selector: { app: sprawl }
  ports:
    - { name: http, port: 8080, targetPort: http }
---
# Evict one pod at a time, because publishing needs two of three.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: sprawl
  namespace: sprawl
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app: sprawl }
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: sprawl
  namespace: sprawl
  labels: { app: sprawl }
spec:
  serviceName: sprawl
  replicas: 3
  # Start in parallel, because no pod is ready without a quorum.
  podManagementPolicy: Parallel
  selector:
    matchLabels: { app: sprawl }
  template:
    metadata:
      labels: { app: sprawl }
    spec:
      enableServiceLinks: false
      automountServiceAccountToken: false
      # Covers the preStop delay, then up to 20 s to transfer leadership, drain and close the log.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app: sprawl }
      containers:
        - name: sprawl
          image: sprawl:latest
          imagePullPolicy: IfNotPresent
          ports:
            - { name: gossip, containerPort: 7946, protocol: TCP }
            - { name: gossip-udp, containerPort: 7946, protocol: UDP }
            # Unused: Raft shares the gossip port. Declared for existing network policies.
            - { name: raft, containerPort: 7947 }
            - { name: http, containerPort: 8080 }
            - { name: health, containerPort: 8081 }
          env:
            - name: SPRAWL_NODE_ID
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: SPRAWL_BIND_ADDR
              valueFrom: { fieldRef: { fieldPath: status.podIP } }
            - name: SPRAWL_ADVERTISE_ADDR
              valueFrom: { fieldRef: { fieldPath: status.podIP } }
            - { name: SPRAWL_BIND_PORT, value: "7946" }
            - { name: SPRAWL_HTTP_PORT, value: "8080" }
            - { name: SPRAWL_HEALTH_PORT, value: "8081" }
            # Three seeds, so that rescheduled pods find each other while any one of them is down.
            - name: SPRAWL_CLUSTER_SEEDS
              value: >-
                sprawl-0.sprawl.sprawl.svc.cluster.local:7946,
                sprawl-1.sprawl.sprawl.svc.cluster.local:7946,
                sprawl-2.sprawl.sprawl.svc.cluster.local:7946
            - { name: SPRAWL_BOOTSTRAP_EXPECT, value: "3" }
            - { name: SPRAWL_DATA_DIR, value: /data }
            - { name: SPRAWL_CLUSTER_SECRET_FILE, value: /secret/cluster }
            # - { name: SPRAWL_AUTH_FILE, value: /access/auth.conf }
            # With TLS, also change the scheme of the two /status probes to HTTPS.
            # - { name: SPRAWL_TLS_CERT, value: /access/tls.crt }
            # - { name: SPRAWL_TLS_KEY, value: /access/tls.key }
          lifecycle:
            # Let the services remove this endpoint before it stops accepting connections.
            preStop: { exec: { command: [sleep, "5"] } }
          startupProbe:
            # Startup reads the whole log index, which takes minutes for hundreds of gigabytes.
            httpGet: { path: /status, port: http, scheme: HTTP }
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 720
          readinessProbe:
            httpGet: { path: /ready, port: health }
            periodSeconds: 2
            timeoutSeconds: 3
          livenessProbe:
            # Responds even at the connection limit.
            httpGet: { path: /status, port: http, scheme: HTTP }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            requests: { cpu: 250m, memory: 256Mi }
            limits: { memory: 1Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /data }
            # No `subPath`, which would not receive secret updates.
            - { name: secret, mountPath: /secret, readOnly: true }
            - { name: access, mountPath: /access, readOnly: true }
      volumes:
        - name: secret
          secret:
            secretName: sprawl-cluster
            # Readable only by `fsGroup`.
            defaultMode: 0440
            items: [{ key: secret, path: cluster }]
        - name: access
          secret: { secretName: sprawl-access, defaultMode: 0440, optional: true }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 10Gi }
