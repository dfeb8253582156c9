kind: Tenant
metadata: {name: lab}
spec:
  kubernetesVersion: 1.33.4
  talosVersion: 1.12.6
  controlPlaneVIP: 10.77.0.10
  plugins: {cni: {type: none}}
  clusterDiscovery: {disabled: true}
  configPatches:
    - name: lab
      patch: |
        machine:
          time: {disabled: true}
          registries:
            mirrors:
              "*": {endpoints: ["http://10.77.0.1:5000"]}
        cluster:
          coreDNS: {disabled: true}
          # Emulated, these miss their leases and startup probes unless they get most of the CPU.
          controllerManager:
            extraArgs: {leader-elect: "false"}
            resources: {requests: {cpu: 300m}}
          scheduler:
            extraArgs: {leader-elect: "false"}
            resources: {requests: {cpu: 300m}}
---
kind: NodeGroup
tenant: lab
metadata:
  name: control-plane
  labels: {rezuscloud.io/role: controlplane}
spec:
  count: 1
  providerClass: metal
  providerConfig: {addresses: [10.77.0.11]}
  machines: [{match: 10.77.0.11, hostname: control-plane}]
---
kind: NodeGroup
tenant: lab
metadata:
  name: workers
  labels: {rezuscloud.io/role: worker}
spec:
  count: 1
  providerClass: metal
  machines: [{match: 10.77.0.12, hostname: worker, address: 10.77.0.13/28, nameservers: [10.77.0.1]}]
