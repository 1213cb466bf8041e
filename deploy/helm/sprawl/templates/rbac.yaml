{{- $role := printf "%s:%s-operator" .Release.Namespace .Release.Name -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ .Release.Name }}-operator
  namespace: {{ .Release.Namespace | quote }}
---
# Bound only in the watched namespaces.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $role }}
rules:
  - apiGroups: [sprawl.io]
    resources: [sprawlclusters, sprawltopics, sprawlsubscriptions, sprawlusers]
    verbs: [get, list, watch, patch]
  - apiGroups: [sprawl.io]
    resources: [sprawlclusters/status, sprawltopics/status, sprawlsubscriptions/status, sprawlusers/status]
    verbs: [patch]
  - apiGroups: [""]
    resources: [configmaps, secrets]
    verbs: [get, create, patch]
  - apiGroups: [""]
    resources: [services]
    verbs: [get, list, create, patch, delete]
  - apiGroups: [apps]
    resources: [statefulsets]
    verbs: [get, create, patch]
  - apiGroups: [policy]
    resources: [poddisruptionbudgets]
    verbs: [get, create, patch]
  - apiGroups: [""]
    resources: [pods]
    verbs: [list, patch]
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    verbs: [list, patch, delete]
  - apiGroups: [""]
    resources: [events, pods/eviction]
    verbs: [create]
{{- range include "sprawl.namespaces" . | fromJsonArray | default (list "") }}
{{ include "sprawl.binding" (dict "root" $ "role" $role "namespace" .) }}
{{- end }}
---
# Reads the zone label of each pod's host.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ $role }}-zones
rules:
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get]
{{ include "sprawl.binding" (dict "root" $ "role" (printf "%s-zones" $role) "namespace" "") }}
