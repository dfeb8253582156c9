# At least one object of every kind that is exported.
kind: Host
metadata: {name: h2}
spec: {unschedulable: true}
---
kind: Host
metadata: {name: h1, labels: {rack: a}}
---
kind: VirtualMachine
metadata: {name: web, annotations: {freehold.dev/protected: "true"}}
spec:
  image: debian
  restarts: 2
  volumes: [{name: uploads}]
  userData: "#cloud-config\npackages: [nginx]\n"
  network: {reservedAddress: www, firewall: {}}
---
kind: VirtualMachine
metadata: {name: db}
spec: {image: debian, userData: "#cloud-config\npassword: hunter2\n"}
---
kind: VirtualMachine
metadata: {name: from-catalog}
spec: {image: ubuntu-24.04, sshKeys: []}
---
kind: VirtualMachine
metadata: {name: appliance}
spec:
  image: debian
  hardware: {tpm: true, diskBus: sata, bootOrder: [cdrom0, disk]}
  cdroms: [{}]
  nics: [{network: iot, mac: "02:00:00:00:00:10"}]
---
kind: Network
metadata: {name: iot}
spec: {bridge: br0, vlan: 30}
---
kind: LoadBalancer
metadata: {name: front}
spec: {selector: app=web, ports: [{port: 80, healthCheck: {path: /up}}]}
---
kind: Volume
metadata: {name: uploads}
spec: {sizeMiB: 64, storagePool: fast}
---
kind: StoragePool
metadata: {name: fast}
spec: {hostSelector: rack=a}
---
kind: ReservedAddress
metadata: {name: www}
---
kind: ReservedAddress
metadata: {name: owned, labels: {freehold.dev/owner: hunter2}}
---
kind: AddressPool
metadata: {name: lan}
spec: {ranges: [192.0.2.100-192.0.2.119], rechecks: 1}
---
kind: VMSnapshot
metadata: {name: old}
spec: {virtualMachine: web}
---
kind: VMBackupPolicy
metadata: {name: databases}
spec: {selector: tier=db, schedule: "@every 6h", retention: {daily: 14}}
---
kind: Machine
spec: {managementAddress: 10.0.0.9, installDisk: /dev/sdb}
---
kind: Tenant
metadata: {name: prod, labels: {env: prod}}
spec: {kubernetesVersion: 1.35.0}
---
kind: NodeGroup
tenant: prod
metadata: {name: workers, labels: {rezuscloud.io/role: worker}}
spec:
  count: 1
  providerClass: metal
  machines:
    - match: 10.0.0.9
      labels: {disk: fast}
      configPatches: [{name: pods, patch: 'machine: {sysctls: {vm.max_map_count: "9"}}'}]
---
kind: ConfigPatch
tenant: prod
metadata: {name: swap}
spec: {patch: 'machine: {sysctls: {vm.swappiness: "1"}}'}
---
kind: Tenant
metadata: {name: private}
spec: {kubernetesVersion: 1.35.0}
---
kind: ConfigPatch
tenant: private
metadata: {name: proxy}
spec: {patch: 'machine: {env: {https_proxy: "http://ada:hunter2@proxy"}}'}
---
kind: NodeGroup
tenant: private
metadata: {name: proxied, labels: {rezuscloud.io/role: worker}}
spec:
  count: 1
  providerClass: metal
  machines: [{match: 10.0.0.10, configPatches: [{name: vpn, patch: 'machine: {env: {TOKEN: hunter2}}'}]}]
---
kind: NodeGroup
tenant: private
metadata: {name: proxied-too, labels: {rezuscloud.io/role: worker}}
spec: {count: 1, providerClass: metal}
---
kind: Node
metadata: {name: edge, labels: {site: berlin}}
spec: {config: "log_level: debug"}
---
kind: Stream
node: edge
metadata: {name: idle, annotations: {team: a}}
spec: {state: stopped, config: {command: /usr/bin/true}}
---
kind: Rollout
metadata: {name: ticker}
spec: {selector: site, retries: 1, config: {command: /usr/bin/yes}}
---
kind: Stream
node: edge
metadata: {name: leaky}
spec: {config: {command: /usr/bin/true, env: {DB_PASSWORD: hunter2}}}
---
kind: Rollout
metadata: {name: leaky}
spec: {selector: nowhere, config: {command: /usr/bin/true, args: [--token, hunter2]}}
---
kind: FleetVariable
metadata: {name: region}
spec: {name: REGION, value: eu}
---
kind: Secret
metadata: {name: db}
spec: {selector: site=berlin, value: hunter2}
---
kind: NotificationChannel
metadata: {name: ops}
spec: {url: "ntfy://ntfy.example.com/hunter2"}
---
kind: User
metadata: {name: ada}
spec: {role: edit, password: hunter2-hunter2}
---
kind: SSHKey
metadata: {name: laptop}
spec: {publicKeys: [ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIPzVfYtPs4QX3Vv0l3zSoVx0IcsNbGD9Sr1oHVLqXBPc ada]}
