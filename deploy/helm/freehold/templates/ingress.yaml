{{- if .Values.ingress.enabled }}
{{- /* VM images are large, and a plan can take minutes. */}}
{{- $nginx := dict
  "nginx.ingress.kubernetes.io/backend-protocol" (include "freehold.scheme" . | upper)
  "nginx.ingress.kubernetes.io/proxy-body-size" "0"
  "nginx.ingress.kubernetes.io/proxy-request-buffering" "off"
  "nginx.ingress.kubernetes.io/proxy-read-timeout" "900" }}
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ include "freehold.name" . }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "freehold.labels" . | nindent 4 }}
  annotations: {{- mergeOverwrite $nginx .Values.ingress.annotations | toYaml | nindent 4 }}
spec:
  {{- with .Values.ingress.className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  tls:
    - hosts: [{{ quote .Values.ingress.host }}]
      {{- with .Values.ingress.tlsSecretName }}
      secretName: {{ quote . }}
      {{- end }}
  rules:
    - host: {{ quote .Values.ingress.host }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service:
                name: {{ include "freehold.name" . }}
                port: {name: {{ include "freehold.scheme" . }}}
{{- end }}
