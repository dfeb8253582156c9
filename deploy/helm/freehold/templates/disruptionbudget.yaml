{{- if gt (int .Values.replicas) 1 }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "freehold.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "freehold.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  # Without the database no replica is ready, which must not block the drain of a node.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{- include "freehold.selector" . | nindent 6 }}
{{- end }}
