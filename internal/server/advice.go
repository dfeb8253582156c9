package server

import (
	"slices"

	"freehold.dev/freehold/internal/kernel/summary"
)

// withAdvice adds to sources what the console and the CLI need to list the objects that need attention.
func withAdvice(sources []summary.Source) []summary.Source {
	coveredByTenant := []string{"Apply", "ConfigPatch", "NodeGroup"}
	for i, source := range sources {
		sources[i].Advice = advice[source.Kind]
		sources[i].Covered = slices.Contains(coveredByTenant, source.Kind)
	}
	return sources
}

const (
	halted = "Remove the cause, revert the change, or override the halt."
	skewed = "Upgrade the older program. Workloads keep running meanwhile."
)

// advice has the [summary.Source.Advice] of each kind.
var advice = map[string]map[string]string{
	"Tenant": {
		"Blocked":             "Approve the plan, or revert the change that caused it.",
		"Failed":              "Read the log of the last apply. It is retried automatically.",
		"TeardownFailed":      "Read the log of the last apply. It is retried automatically.",
		"Canceled":            "Start an apply to continue.",
		"Drifted":             "An apply repairs the difference automatically, unless it needs approval.",
		"MachinesMissing":     "Register more machines, or scale the node group down.",
		"MachinesUnreachable": "Check the power and network of the machines.",
		"EtcdUnhealthy":       "Recover the control-plane machines. Restore a snapshot only if most of them are permanently lost.",
		"SnapshotsFailing":    "Check why the last snapshot failed.",
		"RemovalBlocked":      "Recover the machine, or force its deletion if it is lost.",
		"TeardownBlocked":     "Recover the machine, or force its deletion if it is lost.",
		"Stopped":             halted,
		"Halted":              halted,
		"DrainBlocked":        halted,
		"APIUnreachable":      halted,
		"UpdateFailed":        halted,
		"MachinesUnavailable": halted,
		"VersionAhead":        halted,
		"EndpointAtRisk":      halted,
		"UnsafeChange":        halted,
		"HealthCheckFailed":   halted,
		"NoControlPlane":      "Add a node group with the control plane role.",
		"Paused":              "Resume the tenant to apply changes.",
	},
	"Machine": {
		"Unreachable":    "Check its power and network. If its address has changed, edit the address.",
		"NoInstallDisk":  "Set spec.installDisk.",
		"WrongBootMedia": "Boot it from media that match its tenant.",
		"NotHealthy":     "Read the machine's logs.",
		"UpdateFailed":   "Read the machine's logs.",
	},
	"Host": {
		"Unreachable": "Check that metald is running and reachable.",
		"Fenced":      "Repair the host and start it. The fence is then lifted automatically.",
		"Degraded":    "Fix the fault on the host. Its VMs can still be deleted.",
		"VersionSkew": skewed,
		"Draining":    "Free capacity on other hosts, or fix the cause that each VM reports.",

		"RenewalFailing": "Let the host reach the server's URL, or join it again, before its certificate expires.",
	},
	"VirtualMachine": {
		"HostUnreachable": "Bring its host back. If it has failover, its message says what else keeps it from moving.",
		"Unschedulable":   "Make it smaller, give a host what it lacks, or add a host.",
		"VolumeNotReady":  "Fix the cause that the volume reports, or detach it.",
		"NoAddress":       "Add addresses to the pool, or delete unused VMs.",
		"RestartRequired": "Restart it to apply the change.",
		"SSHKeysPending":  "Start the QEMU guest agent in the guest. If it cannot run one, check its keys yourself.",
		"BootFailed":      "Open its console to see why. Boot it from a rescue disc, or restore a snapshot or backup.",
		"PoweredOff":      "Restart it, or stop it to accept this state.",
		"Differs":         "Accept the changes that its host has, or enforce the database.",
		"Lost":            "Join its host again, or delete it and restore a backup.",
		"NotRestored":     "Restore it again, or delete it.",
		"NewAddressInUse": "Remove the new address from the other machine, or attach another one. The VM still has its old address.",
		"AddressInUse":    "Remove the address from the other machine, or attach another one.",
	},
	"Network": {
		"NoHost": "Create its bridge on a host, or bring the bridge up.",
	},
	"VMSnapshot": {
		"Failed":  "Delete it, and take another.",
		"Missing": "Join its host again, or delete it.",
	},
	"VMRestore": {
		"Failed": "Fix the cause, restore again, and delete this attempt.",
	},
	"Volume": {
		"NotRestored":     "Wait for its restore. If that has failed, restore it again or delete it.",
		"HostUnreachable": "Bring the host back, unless its VM is about to fail over.",
		"Lost":            "Join its host again, or delete the volume.",
		"Damaged":         "Repair its file on the host, or delete the volume.",
		"Differs":         "Choose the copy to keep by resolving its difference.",
		"ResizeBlocked":   "Free space on its host, or revert the size.",
		"Unschedulable":   "Free space, or add a host to its storage pool.",
		"MoveFailed":      "Check that the two hosts can reach each other. The move is retried automatically.",
	},
	"VMBackup": {
		"Failed":      "Fix the cause, and take another backup.",
		"Suspect":     "Wait for its verification, or take another backup.",
		"Damaged":     "Take another backup. If you can put the data back, verify this one again.",
		"BlobMissing": "Check the server's blob store settings, or delete the backup.",
		"*":           "Check the blob store and the VM's host. It is retried automatically.",
	},
	"VMBackupPolicy": {
		"Unprotected": "Fix the cause that the VM's latest backup reports. Another is taken automatically.",
	},
	"Difference": {
		"*": "Accept what exists, or enforce the database.",
	},
	"Image": {
		"*": "Check the source, and retry the download. To change the source, delete the image and add it again.",
	},
	"Migration": {
		"*": "Fix the cause, delete this migration, and migrate again.",
	},
	"NotificationChannel": {
		"*": "Repair the service or replace the URL, and send a test message. Waiting messages are retried automatically.",
	},
	"Node": {
		"offline":     "Check that freehold-agent is running and can reach the server.",
		"VersionSkew": skewed,
	},
	"Stream": {
		"node_offline":      "Bring its node back online.",
		"no_desired_state":  "Accept its difference to keep it, or delete it.",
		"DeadLetters":       "Fix the cause before you replay them.",
		"BufferStranded":    "Only this node can deliver them.",
		"BacklogUnreadable": "Free space on the node, or repair or delete the file.",
		"invalid_config":    "Correct the configuration.",
		"fell_back":         "The previous version is running. Correct the new one, or roll back.",
		"*":                 "Read its logs. Then correct the configuration, or roll back.",
	},
	"Rollout": {
		"Paused":        "Resume or cancel it.",
		"Halted":        "Fix the cause, or accept it if it is expected.",
		"UnmanagedCopy": "Stop the stream on that node, or make the selector match it.",
		"NoNodes":       "Label a node, or change the selector.",
		"*":             "Correct the configuration, or fix the cause and retry.",
	},
}
