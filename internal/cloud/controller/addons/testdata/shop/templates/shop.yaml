{{ if and (.Capabilities.APIVersions.Has "shop.test/v1/Order") (.Capabilities.APIVersions.Has "apps/v1/Deployment") }}
apiVersion: shop.test/v1
kind: Order
metadata: {name: sample}
spec: {replicas: many}
{{ end }}
---
apiVersion: v1
kind: Secret
metadata: {name: password}
data:
  password: {{ dig "data" "password" (randAlphaNum 12 | b64enc) (lookup "v1" "Secret" .Release.Namespace "password") }}
---
apiVersion: v1
kind: Secret
metadata: {name: salt, annotations: {helm.sh/hook: pre-install}}
stringData:
  salt: {{ randAlpha 12 }}
---
{{ if .Values.legacy }}
apiVersion: v1
kind: ConfigMap
metadata: {name: legacy}
{{ end }}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec: {containers: [{name: web, image: "{{ .Values.image }}"}]}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete}
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec: {containers: [{name: db, image: db}]}
  volumeClaimTemplates:
    - {metadata: {name: data}, spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: uploads}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: migrate, annotations: {helm.sh/hook: "pre-install,pre-upgrade"}}
spec:
  template:
    spec: {restartPolicy: Never, containers: [{name: migrate, image: "{{ .Values.hookImage }}"}]}
---
apiVersion: v1
kind: Pod
metadata: {name: test, annotations: {helm.sh/hook: test}}
spec: {containers: [{name: test, image: missing}]}
