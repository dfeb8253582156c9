import { pageOf } from "./kinds.js";

/** @type {[advice: string, linkText: string]} */
const halted = ["Remove the cause, revert the change, or override the halt.", "Open the tenant"];

/**
 * The next step for each kind and reason. "*" matches other reasons.
 * @type {Record<string, Record<string, [advice: string, linkText: string, tab?: string]>>}
 */
const remedies = {
  Tenant: {
    Blocked: ["Approve the plan, or revert the change that caused it.", "Review the plan", "applies"],
    Failed: ["Read the log of the last apply. It is retried automatically.", "Open the applies", "applies"],
    TeardownFailed: ["Read the log of the last apply. It is retried automatically.", "Open the applies", "applies"],
    Canceled: ["Start an apply to continue.", "Open the applies", "applies"],
    Drifted: [
      "An apply repairs the difference automatically, unless it needs approval.",
      "Open the applies",
      "applies",
    ],
    MachinesMissing: ["Register more machines, or scale the node group down.", "Open the node groups"],
    MachinesUnreachable: ["Check the power and network of the machines.", "Open the machines", "machines"],
    EtcdUnhealthy: ["Recover the control plane, or restore a snapshot.", "Open the snapshots", "etcd"],
    SnapshotsFailing: ["Check why the last snapshot failed.", "Open the snapshots", "etcd"],
    RemovalBlocked: ["Recover the machine, or force its deletion if it is lost.", "Open the machines", "machines"],
    TeardownBlocked: ["Recover the machine, or force its deletion if it is lost.", "Open the machines", "machines"],
    Stopped: halted,
    Halted: halted,
    DrainBlocked: halted,
    APIUnreachable: halted,
    UpdateFailed: halted,
    MachinesUnavailable: halted,
    VersionAhead: halted,
    EndpointAtRisk: halted,
    UnsafeChange: halted,
    HealthCheckFailed: halted,
    NoControlPlane: ["Add a node group with the control plane role.", "Open the tenant"],
    Paused: ["Resume the tenant to apply changes.", "Open the tenant"],
  },
  Machine: {
    Unreachable: ["Check its power and network. If its address has changed, edit the address.", "Open the machine"],
    NoInstallDisk: ["Set spec.installDisk.", "Edit the machine", "yaml"],
    NotHealthy: ["Read the machine's logs.", "Open the logs", "logs"],
    UpdateFailed: ["Read the machine's logs.", "Open the logs", "logs"],
  },
  Host: {
    Unreachable: ["Check that metald is running and reachable.", "Open the host"],
    Degraded: ["Fix the fault on the host. Its VMs can still be deleted.", "Open the host"],
    Draining: ["Free capacity on other hosts, or fix the cause that each VM reports.", "Open the host"],
  },
  VirtualMachine: {
    HostUnreachable: ["Bring its host back. The VM is never started elsewhere automatically.", "Open the VM"],
    Unschedulable: ["Make it smaller, free capacity, or add a host.", "Open the VM"],
    NoAddress: ["Add addresses to the pool, or delete unused VMs.", "Open the VM"],
    RestartRequired: ["Restart it to apply the new size.", "Open the VM"],
    PoweredOff: ["Restart it, or stop it to accept this state.", "Open the VM"],
    Differs: ["Accept the changes that its host has, or enforce the database.", "Open the VM"],
    Lost: ["Join its host again, or restore a snapshot as a new VM.", "Open the snapshots", "snapshots"],
  },
  Difference: { "*": ["Accept what exists, or enforce the database.", "Review the difference"] },
  Image: {
    "*": [
      "Check the source, and retry the download. To change the source, delete the image and add it again.",
      "Open the image",
    ],
  },
  Migration: { "*": ["Fix the cause, delete this migration, and migrate again.", "Open the migration"] },
  Node: { offline: ["Check that freehold-agent is running and can reach the server.", "Open the node"] },
  Stream: {
    node_offline: ["Bring its node back online.", "Open the stream"],
    DeadLetters: ["Fix the cause before you replay them.", "Open the dead letters", "dead-letters"],
    BufferStranded: ["Only this node can deliver them.", "Open the stream"],
    BacklogUnreadable: ["Free space on the node, or repair or delete the file.", "Open the stream"],
    invalid_config: ["Correct the configuration.", "Edit the configuration", "config"],
    fell_back: [
      "The previous version is running. Correct the new one, or roll back.",
      "Compare the versions",
      "versions",
    ],
    "*": ["Read its logs. Then correct the configuration, or roll back.", "Open the logs", "logs"],
  },
  Rollout: {
    Paused: ["Resume or cancel it.", "Open the rollout"],
    Halted: ["Fix the cause, or accept it if it is expected.", "Open the rollout"],
    UnmanagedCopy: ["Stop the stream on that node, or make the selector match it.", "Open the rollout"],
    NoNodes: ["Label a node, or change the selector.", "Edit the rollout", "yaml"],
    "*": ["Correct the configuration, or fix the cause and retry.", "Edit the configuration", "config"],
  },
};

/**
 * Returns what to do about an object that needs attention.
 * @param {API.Summary} summary
 */
export function remedy(summary) {
  const byReason = remedies[summary.kind] ?? {};
  const [advice, text = "View the details", tab] = byReason[summary.reason ?? "*"] ?? byReason["*"] ?? [];
  return { advice, text, tab, href: pageOf(summary, tab) };
}
