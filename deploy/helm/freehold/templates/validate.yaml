{{- $v := .Values }}
{{- $postgres := $v.postgresql.urlSecret.name }}
{{- $sharedBlobs := or $v.s3.url $v.blobs.existingClaim }}
{{- $replicated := gt (int $v.replicas) 1 }}

{{- if not (and $v.image.repository (or $v.image.tag $v.image.digest)) }}
  {{- fail "set image.repository, and image.tag or image.digest, to the image that you built with \"make dist\"" }}
{{- else if and $replicated (not $postgres) }}
  {{- fail "SQLite supports one replica; set postgresql.urlSecret.name for more" }}
{{- else if and $replicated (not $sharedBlobs) }}
  {{- fail "replicas must share their images and snapshots; set s3.url or blobs.existingClaim" }}
{{- else if and $postgres $v.persistence.existingClaim }}
  {{- fail "persistence.existingClaim is for SQLite; with PostgreSQL, each replica gets its own volume" }}
{{- else if and $v.postgresql.rootKeySecret.name (not $postgres) }}
  {{- fail "postgresql.rootKeySecret.name needs postgresql.urlSecret.name" }}
{{- else if and $v.s3.url $v.blobs.existingClaim }}
  {{- fail "s3.url cannot be combined with blobs.existingClaim" }}
{{- else if ne (empty $v.s3.url) (empty $v.s3.credentialsSecret.name) }}
  {{- fail "s3.url and s3.credentialsSecret.name must be set together" }}
{{- else if and (or $v.nats.credentialsSecret.name $v.nats.caSecret.name) (not $v.nats.url) }}
  {{- fail "nats.credentialsSecret and nats.caSecret need nats.url" }}
{{- else if and $v.nats.expose (or $postgres $v.nats.url (not $v.tls.enabled)) }}
  {{- fail "nats.expose needs tls.enabled and the embedded NATS server, which does not run with PostgreSQL or nats.url" }}
{{- else if and $v.tls.secretName (not $v.tls.enabled) }}
  {{- fail "tls.secretName needs tls.enabled" }}
{{- else if and (or $v.ingress.enabled (not $v.tls.enabled)) (not $v.trustedProxies) }}
  {{- fail "set trustedProxies to the addresses of the ingress controller or proxy; otherwise all clients share one login limit" }}
{{- else if and $v.ingress.enabled (not $v.ingress.host) }}
  {{- fail "ingress.enabled needs ingress.host" }}
{{- else if and (or $v.oidc.issuer $v.oidc.clientID $v.oidc.redirectURL $v.oidc.roles) (not (and $v.oidc.issuer $v.oidc.clientID $v.oidc.redirectURL $v.oidc.roles)) }}
  {{- fail "oidc.issuer, oidc.clientID, oidc.redirectURL and oidc.roles must be set together" }}
{{- else if and $v.backups.interval (not $sharedBlobs) }}
  {{- fail "backups would be lost with the data volume; set s3.url or blobs.existingClaim" }}
{{- else if ne (empty $v.backups.interval) (empty $v.backups.passphraseSecret.name) }}
  {{- fail "backups.interval and backups.passphraseSecret.name must be set together" }}
{{- end }}
