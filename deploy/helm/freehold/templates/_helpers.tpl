{{/* The name of the objects. A StatefulSet's name must leave room for its revision in a label. */}}
{{- define "freehold.name" -}}
{{- ternary .Release.Name (printf "%s-freehold" .Release.Name) (contains "freehold" .Release.Name) | trunc 52 | trimSuffix "-" -}}
{{- end -}}

{{- define "freehold.selector" -}}
app.kubernetes.io/name: freehold
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "freehold.labels" -}}
{{ include "freehold.selector" . }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end -}}

{{- define "freehold.scheme" -}}
{{- ternary "https" "http" .Values.tls.enabled -}}
{{- end -}}

{{- define "freehold.claimSpec" -}}
accessModes: [ReadWriteOnce]
{{- with .Values.persistence.storageClass }}
storageClassName: {{ quote . }}
{{- end }}
resources:
  requests:
    {{- $small := and .Values.postgresql.urlSecret.name (or .Values.s3.url .Values.blobs.existingClaim) }}
    storage: {{ .Values.persistence.size | default (empty $small | ternary "20Gi" "2Gi") }}
{{- end -}}

{{/* Maps each flag that names a secret file to the Secret key that it is mounted from, if any. */}}
{{- define "freehold.files" -}}
s3-creds: {{ toJson .Values.s3.credentialsSecret }}
nats-creds: {{ toJson .Values.nats.credentialsSecret }}
nats-ca: {{ toJson .Values.nats.caSecret }}
backup-passphrase-file: {{ toJson .Values.backups.passphraseSecret }}
tls-cert: {name: {{ quote .Values.tls.secretName }}, key: tls.crt}
tls-key: {name: {{ quote .Values.tls.secretName }}, key: tls.key}
{{- end -}}
