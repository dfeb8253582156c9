apiVersion: v1
kind: Service
metadata:
  name: {{ include "freehold.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "freehold.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  {{- if ne .Values.service.type "ClusterIP" }}
  # This preserves the addresses of clients, which login limits and the audit log use.
  externalTrafficPolicy: Local
  {{- end }}
  selector: {{- include "freehold.selector" . | nindent 4 }}
  ports:
    - name: {{ include "freehold.scheme" . }}
      appProtocol: {{ include "freehold.scheme" . }}
      port: {{ .Values.service.port }}
      targetPort: api
    {{- if .Values.nats.expose }}
    - {name: nats, port: 4222, targetPort: nats}
    {{- end }}
