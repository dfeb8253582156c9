# A web server in the worker's own network, because the lab lacks flannel's CNI plugin.
apiVersion: apps/v1
kind: Deployment
metadata: {name: web}
spec:
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      nodeSelector: {kubernetes.io/hostname: lab--workers-0} # The control plane accepts pods too.
      hostNetwork: true
      containers:
        - name: web
          image: pause:1
          command: [busybox, sh, -c, "echo started && exec busybox httpd -f -p 8080 -h /etc"]
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  type: NodePort
  selector: {app: web}
  ports: [{port: 8080, nodePort: 30080}]
