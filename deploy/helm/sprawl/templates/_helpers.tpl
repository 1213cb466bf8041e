{{- define "sprawl.labels" -}}
app.kubernetes.io/name: sprawl-operator
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* The namespaces to watch, as a JSON array. Empty means all. */}}
{{- define "sprawl.namespaces" -}}
{{- $listed := .Values.watchNamespaces | default (list .Release.Namespace) | uniq }}
{{- ternary (list) $listed .Values.watchAllNamespaces | toJson }}
{{- end }}

{{/* Takes the root context, a ClusterRole name, and a namespace or "" for all. */}}
{{- define "sprawl.binding" -}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ if not .namespace }}Cluster{{ end }}RoleBinding
metadata:
  name: {{ .role }}
  {{- with .namespace }}
  namespace: {{ . | quote }}
  {{- end }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: {{ .role }}
subjects:
  - kind: ServiceAccount
    name: {{ .root.Release.Name }}-operator
    namespace: {{ .root.Release.Namespace | quote }}
{{- end }}
