apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop-worker
spec:
  # KEDA sets `replicas`.
  selector:
    matchLabels: {app: shop-worker}
  template:
    metadata:
      labels: {app: shop-worker}
    spec:
      terminationGracePeriodSeconds: 35 # longer than --drain-timeout
      containers:
        - name: worker
          image: registry.example.com/shop:1.0
          command: [sprawl-worker, "shop:app", --concurrency=8, --drain-timeout=25s]
          env:
            - {name: SPRAWL_URL, value: "https://events.default.svc:8080"}
            - {name: SPRAWL_CA_FILE, value: /etc/sprawl/ca.crt}
            - name: SPRAWL_TOKEN
              valueFrom:
                secretKeyRef: {name: shop-worker, key: token}
          volumeMounts:
            - {name: ca, mountPath: /etc/sprawl, readOnly: true}
      volumes:
        - name: ca
          configMap:
            name: events-config
            items: [{key: ca.crt, path: ca.crt}]
---
apiVersion: keda.sh/v1alpha1
kind: TriggerAuthentication
metadata:
  name: shop-scaler
spec:
  secretTargetRef:
    - {parameter: token, name: shop-scaler, key: token}
---
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: shop-worker
spec:
  scaleTargetRef:
    name: shop-worker
  minReplicaCount: 0
  maxReplicaCount: 20
  pollingInterval: 10
  triggers:
    - type: metrics-api
      metadata:
        url: https://events.default.svc:8080/v1/subscriptions/shop.default
        valueLocation: due
        targetValue: "8" # jobs per pod, like --concurrency
        authMode: bearer
      authenticationRef:
        name: shop-scaler
