{{- /*
Generated secrets are read back from the cluster at each upgrade. "helm template" cannot do that, so
they are also immutable: the API server then rejects a new value instead of losing the old one.
*/}}
{{- $generated := dict }}
{{- if not .Values.adminPasswordSecret.name }}
  {{- $_ := set $generated "admin" (dict "key" .Values.adminPasswordSecret.key "value" (randAlphaNum 24)) }}
{{- end }}
{{- if and .Values.postgresql.urlSecret.name (not .Values.postgresql.rootKeySecret.name) }}
  {{- $_ := set $generated "root-key" (dict "key" .Values.postgresql.rootKeySecret.key "value" (randBytes 32)) }}
{{- end }}
{{- range $suffix, $secret := $generated }}
{{- $name := printf "%s-%s" (include "freehold.name" $) $suffix }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  namespace: {{ quote $.Release.Namespace }}
  labels: {{- include "freehold.labels" $ | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
immutable: true
data: {{ (lookup "v1" "Secret" $.Release.Namespace $name).data | default (dict $secret.key (b64enc $secret.value)) | toJson }}
{{- end }}
