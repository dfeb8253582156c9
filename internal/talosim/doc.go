// Package talosim simulates Talos machines at the protocol level: the maintenance API, the machine
// API with mutual TLS, COSI resources, installation, reboot, reset, upgrade, etcd membership and,
// on control planes, a Kubernetes API. Certificates are issued by the CAs in the applied config.
// One process runs many machines, each on its own loopback address with the standard ports.
//
// # Simulated behavior
//
//   - Messages and resource types come from the Talos machinery module, which also validates
//     configs, in metal mode. The same fields require a reboot as in Talos.
//   - The API of a machine that runs Talos 1.11 or 1.12 rejects the documents of later releases, and a
//     Kubernetes version that it does not support. User data is not checked.
//   - A config that names a missing install disk is accepted, and the machine reboots into
//     maintenance mode. An installed machine reports the schematic of its installer image.
//   - The API port is closed between maintenance mode and the first configured boot. A worker's API
//     opens only once a control plane with an accepted CA and the same token is running.
//   - A worker's API accepts the CAs that the control plane accepted when it last issued the worker's
//     certificate. A kubelet reports only while it and an API server accept each other's CA. It gets
//     a new certificate, with the bootstrap token, once its own machine no longer accepts the old one.
//   - That API's certificate lasts 24 hours. A worker that cannot renew it goes on serving it after it
//     has expired. Without cluster discovery, a worker finds no trustd from a change of its Kubernetes CA
//     until it reboots, as if the endpoint did not forward that port.
//   - Roles come from the client certificate. Reading the machine config requires os:admin.
//   - Control planes proxy requests to the nodes in the request metadata; workers do not.
//   - Control planes stay in the booting stage, with etcd Preparing, until one is bootstrapped. The
//     others then join one at a time as learners.
//   - The etcd member of a lost or ungracefully reset machine counts toward the quorum size until
//     it is removed, or replaced by a machine with the same hostname. The last member cannot leave.
//   - Without quorum, the Kubernetes API returns errors and is not ready. Nodes outlive their
//     machines.
//   - An upgrade is rejected if the image is unknown or etcd cannot tolerate the outage. An
//     accepted upgrade can still fail, and the machine then boots the old version.
//   - Changing the kubelet's settings or the API server's image restarts that component. Nodes, pods
//     and /version report the running version.
//   - Control planes publish abridged bootstrap manifests and the inline ones, and create their
//     missing objects. They never update an existing object.
//   - Evictions honor PodDisruptionBudgets. An evicted pod terminates only while its kubelet runs.
//   - A hostPath or local PersistentVolume leaves data on its machines. Wiping EPHEMERAL erases that
//     data, unless it is in a user volume.
//   - A failed sequence, such as a graceful reset that cannot leave etcd, ends in a reboot.
//
// # Networked machines
//
// With [Options.Networked], each machine has its own process, as in a VM. A machine finds a peer
// through the API server at the cluster endpoint, and then exchanges state with each etcd member.
// Every machine stores a copy of the members and the Kubernetes objects. This is not consensus:
//
//   - The copy of the objects with the most changes wins, so one of two writes through different API
//     servers within a second can be lost.
//   - The exchange is not encrypted, and includes the machines' configs.
//   - Requests are not proxied to other machines. Virtual IPs and etcd recovery are not supported.
//
// # Limitations
//
//   - No workloads run. There is no kubelet or scheduler, and the only controller maintains Nodes
//     and the pods of Talos and of add-ons. Nodes become Ready once the config installs a CNI, or a
//     DaemonSet is named after one. A Deployment or StatefulSet gets at most 110 pods.
//   - Kubernetes objects are stored without defaulting, validation, admission or RBAC. The
//     system:masters group has full access; other users can read health, version and discovery.
//   - etcd is a member list and one shared store, with no log, elections or client port. A second
//     bootstrap is rejected, whereas Talos would create a second etcd cluster.
//   - A machine has one link and one address, in 127.0.0.0/8. A static address or a virtual IP in
//     that range takes effect whatever link it names. The hostname also takes effect. Other network
//     settings and disk encryption are accepted and ignored.
//   - Packet loss is simulated above TCP: connections are accepted but carry no data.
//   - Machines with the same cluster.id form a cluster. The etcd and aggregator CAs and the service
//     account key have no effect, and a restart of the simulator forgets the kubelets' certificates.
//   - Most RPCs for files, packet capture, images and cgroups are unimplemented or return nothing. The
//     META partition can be written, but its values have no effect and cannot be deleted.
package talosim
