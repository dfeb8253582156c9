{{- $v := .Values }}
{{- $name := include "freehold.name" . }}
{{- $postgres := not (empty $v.postgresql.urlSecret.name) }}
{{- $scheme := include "freehold.scheme" . | upper }}
{{- $files := dict }}
{{- range $flag, $secret := include "freehold.files" . | fromYaml }}
  {{- if $secret.name }}{{ $_ := set $files $flag $secret }}{{ end }}
{{- end }}
{{- $roles := list }}
{{- range $group, $role := $v.oidc.roles }}
  {{- /* The flag is CSV, and an LDAP group name contains commas. */}}
  {{- $roles = append $roles (printf `"%s=%s"` (replace `"` `""` $group) $role) }}
{{- end }}
{{- /* Flags whose value is empty are left out. */}}
{{- $flags := dict
  "trusted-proxies" (join "," $v.trustedProxies)
  "s3-url" $v.s3.url
  "s3-region" $v.s3.region
  "blob-dir" (and $v.blobs.existingClaim "/var/lib/freehold-blobs")
  "nats-url" $v.nats.url
  "nats-listen" (and $v.nats.expose ":4222")
  "oidc-issuer" $v.oidc.issuer
  "oidc-client-id" $v.oidc.clientID
  "oidc-redirect-url" $v.oidc.redirectURL
  "oidc-groups-claim" $v.oidc.groupsClaim
  "oidc-roles" (join "," $roles)
  "backup-interval" $v.backups.interval
  "backup-keep" (and $v.backups.interval (int $v.backups.keep)) }}
apiVersion: apps/v1
kind: {{ ternary "StatefulSet" "Deployment" $postgres }}
metadata:
  name: {{ $name }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "freehold.labels" . | nindent 4 }}
spec:
  replicas: {{ int $v.replicas }}
  selector:
    matchLabels: {{- include "freehold.selector" . | nindent 6 }}
  {{- if $postgres }}
  serviceName: {{ $name }}
  podManagementPolicy: Parallel
  # After a crash, a replica's volume can hold an OpenTofu state that is not yet in the database.
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {{- include "freehold.claimSpec" . | nindent 8 }}
  {{- else }}
  # Only one server can open the database.
  strategy: {type: Recreate}
  {{- end }}
  template:
    metadata:
      labels: {{- merge (include "freehold.selector" . | fromYaml) $v.podLabels | toYaml | nindent 8 }}
      {{- with $v.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      automountServiceAccountToken: false
      # The server would read a Service's FREEHOLD_* variables as settings.
      enableServiceLinks: false
      # A stopping server lets OpenTofu save its state, which takes up to a minute.
      terminationGracePeriodSeconds: 80
      # The pause container then reaps the children of a killed OpenTofu.
      shareProcessNamespace: true
      securityContext: {{- toYaml $v.podSecurityContext | nindent 8 }}
      {{- range $key := list "imagePullSecrets" "nodeSelector" "tolerations" "affinity" "priorityClassName" }}
      {{- with get $v $key }}
      {{ $key }}: {{ toJson . }}
      {{- end }}
      {{- end }}
      {{- if and $postgres (not $v.affinity) }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "freehold.selector" . | nindent 20 }}
      {{- end }}
      containers:
        - name: server
          image: "{{ $v.image.repository }}{{ with $v.image.digest }}@{{ . }}{{ else }}:{{ $v.image.tag }}{{ end }}"
          imagePullPolicy: {{ $v.image.pullPolicy }}
          args:
            - server
            - --data=/var/lib/freehold
            - --listen=:8080
            {{- if $postgres }}
            - --peer-listen=:7444
            - --peer-address=$(POD_IP)
            {{- end }}
            {{- if not $v.tls.enabled }}
            - --plain-http
            {{- end }}
            {{- range $flag, $value := $flags }}
            {{- if $value }}
            - {{ printf "--%s=%v" $flag $value | quote }}
            {{- end }}
            {{- end }}
            {{- range $flag, $_ := $files }}
            - --{{ $flag }}=/etc/freehold/{{ $flag }}
            {{- end }}
            {{- range $v.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            - name: FREEHOLD_ADMIN_PASSWORD
              valueFrom:
                secretKeyRef:
                  name: {{ $v.adminPasswordSecret.name | default (print $name "-admin") | quote }}
                  key: {{ quote $v.adminPasswordSecret.key }}
            {{- if $postgres }}
            - name: POD_IP
              valueFrom:
                fieldRef: {fieldPath: status.podIP}
            - name: FREEHOLD_DATABASE_URL
              valueFrom:
                secretKeyRef: {{ toJson $v.postgresql.urlSecret }}
            - name: FREEHOLD_ROOT_KEY
              valueFrom:
                secretKeyRef:
                  name: {{ $v.postgresql.rootKeySecret.name | default (print $name "-root-key") | quote }}
                  key: {{ quote $v.postgresql.rootKeySecret.key }}
            {{- end }}
            {{- if $v.oidc.clientSecret.name }}
            - name: FREEHOLD_OIDC_CLIENT_SECRET
              valueFrom:
                secretKeyRef: {{ toJson $v.oidc.clientSecret }}
            {{- end }}
            {{- with $v.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: api, containerPort: 8080}
            {{- if $postgres }}
            - {name: peer, containerPort: 7444}
            {{- end }}
            {{- if $v.nats.expose }}
            - {name: nats, containerPort: 4222}
            {{- end }}
          {{- if and $postgres (semverCompare ">=1.30-0" .Capabilities.KubeVersion.Version) }}
          # Keep serving until the Service no longer routes to this pod.
          lifecycle:
            preStop: {sleep: {seconds: 5}}
          {{- end }}
          # An upgrade may migrate the database before the server listens.
          startupProbe:
            httpGet: {path: /healthz, port: api, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 300
          livenessProbe:
            httpGet: {path: /healthz, port: api, scheme: {{ $scheme }}}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: api, scheme: {{ $scheme }}}
            timeoutSeconds: 6
          resources: {{- toYaml $v.resources | nindent 12 }}
          securityContext: {{- toYaml $v.securityContext | nindent 12 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/freehold}
            - {name: tmp, mountPath: /tmp}
            {{- if $v.blobs.existingClaim }}
            - {name: blobs, mountPath: /var/lib/freehold-blobs}
            {{- end }}
            {{- if $files }}
            - {name: secrets, mountPath: /etc/freehold, readOnly: true}
            {{- end }}
            {{- with $v.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        {{- if not $postgres }}
        - name: data
          persistentVolumeClaim: {claimName: {{ $v.persistence.existingClaim | default $name | quote }}}
        {{- end }}
        {{- with $v.blobs.existingClaim }}
        - name: blobs
          persistentVolumeClaim: {claimName: {{ quote . }}}
        {{- end }}
        {{- if $files }}
        - name: secrets
          projected:
            defaultMode: 288 # 0440
            sources:
              {{- range $flag, $secret := $files }}
              - secret:
                  name: {{ quote $secret.name }}
                  items: [{key: {{ quote $secret.key }}, path: {{ $flag }}}]
              {{- end }}
        {{- end }}
        {{- with $v.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
