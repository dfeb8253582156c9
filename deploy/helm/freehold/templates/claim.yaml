{{- if not (or .Values.postgresql.urlSecret.name .Values.persistence.existingClaim) }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ include "freehold.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "freehold.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
spec: {{- include "freehold.claimSpec" . | nindent 2 }}
{{- end }}
