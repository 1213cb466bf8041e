apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-operator
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "sprawl.labels" . | nindent 4 }}
spec:
  # The operator has no leader election.
  replicas: 1
  strategy: { type: Recreate }
  selector:
    matchLabels: {{- include "sprawl.labels" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "sprawl.labels" . | nindent 8 }}
    spec:
      serviceAccountName: {{ .Release.Name }}-operator
      enableServiceLinks: false
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      securityContext:
        runAsNonRoot: true
        seccompProfile: { type: RuntimeDefault }
      containers:
        - name: operator
          image: {{ required "image is required: build the Dockerfile and pass --set image=NAME" .Values.image | quote }}
          imagePullPolicy: {{ .Values.imagePullPolicy }}
          command: [/app/sprawl-operator]
          args:
            - --resync-seconds={{ .Values.resyncSeconds }}
            - --health-address=$(POD_IP)
            - --health-port={{ .Values.healthPort }}
            {{- range include "sprawl.namespaces" . | fromJsonArray }}
            - --namespace={{ . }}
            {{- end }}
          env:
            - name: POD_IP
              valueFrom: { fieldRef: { fieldPath: status.podIP } }
          ports:
            - name: health
              containerPort: {{ .Values.healthPort }}
          readinessProbe:
            httpGet: { path: /healthz, port: health }
          livenessProbe:
            httpGet: { path: /healthz, port: health }
            timeoutSeconds: 5
            failureThreshold: 9
          resources: {{ toJson .Values.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
