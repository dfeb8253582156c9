apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: journal}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 100Mi}}}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: journal}
spec:
  selector: {matchLabels: {app: journal}}
  template:
    metadata: {labels: {app: journal}}
    spec:
      volumes: [{name: data, persistentVolumeClaim: {claimName: journal}}]
      containers:
        - name: journal
          image: pause:1
          volumeMounts: [{name: data, mountPath: /data, subPath: data}]
          command: [busybox, sh, -c, "cat /proc/sys/kernel/random/boot_id >>/data/boots && sync && cat /data/boots && exec pause"]
