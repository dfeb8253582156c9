# A minimal CNI: pods get addresses on a bridge, but cannot reach other nodes.
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: cni, namespace: kube-system}
spec:
  selector: {matchLabels: {app: cni}}
  template:
    metadata: {labels: {app: cni}}
    spec:
      hostNetwork: true
      tolerations: [{operator: Exists}]
      volumes: [{name: config, hostPath: {path: /etc/cni/net.d}}]
      containers:
        - name: cni
          image: pause:1
          volumeMounts: [{name: config, mountPath: /config}]
          command: [busybox, sh, -c, 'echo "$CONFIG" >/config/lab.conflist && exec pause']
          env:
            - name: CONFIG
              value: >
                {"cniVersion": "0.4.0", "name": "lab", "plugins": [{"type": "bridge", "bridge": "cni0",
                "isDefaultGateway": true, "ipam": {"type": "host-local", "subnet": "10.244.0.0/24"}}]}
