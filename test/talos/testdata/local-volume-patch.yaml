---
kind: ConfigPatch
tenant: lab
metadata: {name: local-volumes}
spec:
  patch: |
    machine:
      registries:
        mirrors:
          docker.io: {endpoints: ["http://10.77.0.1:5001"]}
    ---
    apiVersion: v1alpha1
    kind: VolumeConfig
    name: EPHEMERAL
    provisioning: {maxSize: 4GiB} # The disk has 8 GiB.
