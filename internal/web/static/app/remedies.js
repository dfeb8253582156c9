import { pageOf } from "./kinds.js";

/** @type {[linkText: string]} */
const halted = ["Open the tenant"];

/**
 * Where to follow the server's advice, for each kind and reason. "*" matches other reasons.
 * @type {Record<string, Record<string, [linkText: string, tab?: string]>>}
 */
const remedies = {
  Tenant: {
    Blocked: ["Review the plan", "applies"],
    Failed: ["Open the applies", "applies"],
    TeardownFailed: ["Open the applies", "applies"],
    Canceled: ["Open the applies", "applies"],
    Drifted: ["Open the applies", "applies"],
    MachinesMissing: ["Open the node groups"],
    MachinesUnreachable: ["Open the machines", "machines"],
    EtcdUnhealthy: ["Open the snapshots", "etcd"],
    SnapshotsFailing: ["Open the snapshots", "etcd"],
    RemovalBlocked: ["Open the machines", "machines"],
    TeardownBlocked: ["Open the machines", "machines"],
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
    NoControlPlane: ["Open the tenant"],
    Paused: ["Open the tenant"],
    CAExpiring: ["Open the tenant"],
  },
  Machine: {
    Unreachable: ["Open the machine"],
    NoInstallDisk: ["Edit the machine", "yaml"],
    WrongBootMedia: ["Open the machine"],
    NotHealthy: ["Open the logs", "logs"],
    UpdateFailed: ["Open the logs", "logs"],
  },
  Host: {
    Unreachable: ["Open the host"],
    Degraded: ["Open the host"],
    Draining: ["Open the host"],
  },
  VirtualMachine: {
    HostUnreachable: ["Open the VM"],
    Unschedulable: ["Open the VM"],
    NoAddress: ["Open the VM"],
    RestartRequired: ["Open the VM"],
    PoweredOff: ["Open the VM"],
    Differs: ["Open the VM"],
    Lost: ["Open the backups", "backups"],
    NotRestored: ["Open the VM"],
  },
  Difference: { "*": ["Review the difference"] },
  Image: { "*": ["Open the image"] },
  Volume: { "*": ["Open the volume"] },
  VMSnapshot: { "*": ["Open the snapshot"] },
  VMBackup: { "*": ["Open the backup"] },
  VMBackupPolicy: { "*": ["Open the policy"] },
  VMRestore: { "*": ["Open the restore"] },
  Migration: { "*": ["Open the migration"] },
  NotificationChannel: { "*": ["Open the channel"] },
  Node: { offline: ["Open the node"] },
  Stream: {
    node_offline: ["Open the stream"],
    DeadLetters: ["Open the dead letters", "dead-letters"],
    BufferStranded: ["Open the stream"],
    BacklogUnreadable: ["Open the stream"],
    invalid_config: ["Edit the configuration", "config"],
    fell_back: ["Compare the versions", "versions"],
    "*": ["Open the logs", "logs"],
  },
  Rollout: {
    Paused: ["Open the rollout"],
    Halted: ["Open the rollout"],
    UnmanagedCopy: ["Open the rollout"],
    NoNodes: ["Edit the rollout", "yaml"],
    "*": ["Edit the configuration", "config"],
  },
};

/**
 * Returns what to do about an object that needs attention.
 * @param {API.Summary} summary
 */
export function remedy(summary) {
  const byReason = remedies[summary.kind] ?? {};
  const [text = "View the details", tab] = byReason[summary.reason ?? "*"] ?? byReason["*"] ?? [];
  return { advice: summary.advice, text, tab, href: pageOf(summary, tab) };
}
