# Required. Build it from the repository's Dockerfile.
image: ""
imagePullPolicy: IfNotPresent
imagePullSecrets: []

# Namespaces to manage. The default is the release's namespace.
watchNamespaces: []
# Manage all namespaces. This lets the operator read any Secret.
watchAllNamespaces: false
# Time between drift checks, from 1 to 45.
resyncSeconds: 15
healthPort: 8081

resources:
  requests: { cpu: 50m, memory: 128Mi }
  limits: { memory: 512Mi }
nodeSelector: {}
tolerations: []
