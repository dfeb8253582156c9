# Values never contain secrets. A value whose name ends in "Secret" refers to a key of an existing
# Secret in the release's namespace.

# Required. Build the image with "make dist" and push it to your registry.
image:
  repository: ""
  tag: ""
  digest: "" # sha256:…, instead of the tag
  pullPolicy: IfNotPresent
imagePullSecrets: []

# More than one needs postgresql.urlSecret, and s3.url or blobs.existingClaim.
replicas: 1

# The initial password of the user "admin". Without a name, it is generated.
adminPasswordSecret: {name: "", key: password}

# The data directory. With SQLite it holds all state. With PostgreSQL, each replica has its own, for
# OpenTofu's working directories. Uninstalling keeps the volumes.
persistence:
  size: "" # 20Gi, or 2Gi if it holds neither the database nor blobs
  storageClass: ""
  existingClaim: "" # SQLite only

postgresql:
  # A postgres:// URL. Setting the name selects PostgreSQL instead of SQLite.
  urlSecret: {name: "", key: uri}
  # 32 bytes in base64. Without a name, it is generated. The database is unusable without it.
  rootKeySecret: {name: "", key: root-key}

# Images, snapshots and backups are in the data directory, unless s3.url or blobs.existingClaim is set.
s3:
  url: "" # https://HOST/BUCKET[/PREFIX]
  region: ""
  credentialsSecret: {name: "", key: credentials} # ACCESS_KEY:SECRET_KEY
blobs:
  existingClaim: "" # must be ReadWriteMany for several replicas

# Change events. With PostgreSQL, they are published only if url is set.
nats:
  url: ""
  credentialsSecret: {name: "", key: nats.creds}
  caSecret: {name: "", key: ca.crt}
  # Add the embedded NATS server to the Service, on port 4222. SQLite only.
  expose: false

tls:
  # false serves plain HTTP, for a service mesh that encrypts the traffic. It needs trustedProxies.
  enabled: true
  # A kubernetes.io/tls Secret. Without it, the certificate is self-signed and clients pin its key.
  secretName: ""

# Addresses or CIDR prefixes of the proxies whose X-Forwarded-For names the client.
trustedProxies: []

service:
  type: ClusterIP
  port: 8080
  annotations: {}

# An ingress needs trustedProxies.
ingress:
  enabled: false
  host: ""
  className: ""
  tlsSecretName: "" # by default, the controller's certificate
  # These are added to the chart's annotations for ingress-nginx, and override them.
  annotations: {}

# Single sign-on.
oidc:
  issuer: ""
  clientID: ""
  clientSecret: {name: "", key: client-secret}
  redirectURL: "" # https://HOST/ui/sso/callback
  groupsClaim: ""
  roles: {} # GROUP: view, edit or admin

# Scheduled backups. They need s3.url or blobs.existingClaim.
backups:
  interval: "" # such as 6h
  keep: 7
  passphraseSecret: {name: "", key: passphrase}

resources:
  requests: {cpu: 100m, memory: 512Mi}

# The defaults satisfy the "restricted" Pod Security Standard.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}

podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
# By default, replicas prefer different nodes.
affinity: {}
priorityClassName: ""

# For the other settings of "freehold server --help", and for the credentials of providers.
extraArgs: []
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
