kind: ConfigPatch
tenant: lab
metadata: {name: env}
spec:
  targetRole: worker
  patch: "machine: {env: {LAB: patched}}" # Talos cannot apply this without a reboot.
