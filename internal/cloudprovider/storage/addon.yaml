apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: csi.freehold.dev
spec:
  attachRequired: true
  fsGroupPolicy: File
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: freehold
  annotations:
    storageclass.kubernetes.io/is-default-class: "true"
provisioner: csi.freehold.dev
reclaimPolicy: Delete
allowVolumeExpansion: true
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: freehold-retain
provisioner: csi.freehold.dev
reclaimPolicy: Retain
allowVolumeExpansion: true
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: freehold-csi
  namespace: kube-system
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: freehold-csi}
  template:
    metadata:
      labels: {app.kubernetes.io/name: freehold-csi}
      annotations:
        # An upgrade of the server restarts the pods, which then pull what their hosts have.
        freehold.dev/server-version: $VERSION
    spec:
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions: [{key: topology.freehold.dev/host, operator: Exists}]
      tolerations: [{operator: Exists}]
      priorityClassName: system-node-critical
      hostNetwork: true # It uses no network, and so need not wait for the CNI.
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 600 # The plugin exits as soon as no mkfs or resize is running.
      containers:
        - name: plugin
          image: host.freehold.internal/freehold-csi:latest
          imagePullPolicy: Always
          args: [-node=$(NODE)]
          env:
            - name: NODE
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
          securityContext: {privileged: true}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
          startupProbe:
            exec: {command: [/freehold-csi, -check]}
            periodSeconds: 5
            timeoutSeconds: 30
            failureThreshold: 60
          volumeMounts:
            - {name: kubelet, mountPath: /var/lib/kubelet, mountPropagation: Bidirectional}
            - {name: devices, mountPath: /dev}
            - {name: tools, mountPath: /usr, readOnly: true}
      volumes:
        - {name: kubelet, hostPath: {path: /var/lib/kubelet}}
        - {name: devices, hostPath: {path: /dev}}
        - {name: tools, hostPath: {path: /usr}}
