# The test workload, in its node's own network, because the lab lacks flannel's CNI plugin.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: records}
spec:
  selector: {matchLabels: {app: records}}
  template:
    metadata: {labels: {app: records}}
    spec:
      hostNetwork: true
      containers:
        - name: records
          image: records:1
          command: [recordsd]
          volumeMounts: [{name: data, mountPath: /data}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 128Mi}}
---
apiVersion: v1
kind: Service
metadata: {name: records}
spec:
  type: LoadBalancer
  selector: {app: records}
  ports: [{port: 80, targetPort: 8081}]
