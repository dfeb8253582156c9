import { html } from "../../lib/core.js";
import { create, labelsField, metadataOf } from "../actions.js";
import { api, ApiError, listAll, path, readLines, send, withQuery } from "../api.js";
import { bytes, cli, count, label, labelsFlag, mebibytes, parseLabels, sum } from "../format.js";
import { labels, roleName, summaries } from "../kinds.js";
import { Filters } from "../list.js";
import { useLoader, useQuery } from "../live.js";
import { Log } from "../log.js";
import { useParams } from "../router.js";
import { can } from "../store.js";
import { Badge, Card, Facts, link, Loaded, Notice, ObjectLink, Steps, Table } from "../ui.js";

/**
 * A row of the machine picker: a machine, or an address at which none is registered.
 * @typedef {{ spec: Pick<API.MachineSpec, "managementAddress">, status: Partial<API.MachineStatus> }} Candidate
 */

/** @param {API.Machine} machine */
const tenantOf = (machine) => machine.metadata.labels?.[labels.tenant];

/** @param {API.Machine} machine */
export const machineTitle = (machine) => machine.status.displayName ?? machine.metadata.name;

/** @param {Candidate} machine */
function hardwareOf({ status: { hardware = {} } }) {
  const { processors = [], memoryModules = [], blockDevices = [] } = hardware;
  if (processors.length === 0) return "Not observed";
  const disks = blockDevices.map((d) => bytes(d.size)).join(" + ");
  const cores = sum(processors, (processor) => processor.coreCount);
  const memory = sum(memoryModules, (module) => module.sizeMb);
  return [count(cores, "core"), mebibytes(memory), disks].join(" · ");
}

const stages = ["initializing", "installing", "configuring", "ready"];

/** @type {Record<string, API.Summary["health"]>} */
const stageHealth = { ready: "healthy", maintenance: "idle", unreachable: "failing", off: "failing" };

/**
 * A link to the machine with an ID, under its display name. Any other name is shown as text.
 * @param {{ name: string }} props
 */
export function MachineLink({ name }) {
  const summary = useQuery(summaries({ kind: "Machine", name })).data?.items[0];
  return summary ? html`<${ObjectLink} to=${summary} />` : name;
}

/**
 * The stage of a machine: as steps while it joins its tenant, and otherwise as a badge.
 * @param {{ machine: API.Machine }} props
 */
export function Stage({ machine: { status } }) {
  const stage = status.displayStage ?? "initializing";
  const current = stages.indexOf(stage);
  if (current < 0 || stage === "ready") {
    return html`<${Badge} health=${stageHealth[stage] ?? "progressing"}>${label(stage)}<//>`;
  }
  return html`<${Steps} steps=${stages.map(label)} current=${current} />`;
}

/** @param {string} address */
const withPort = (address) => (address.includes(":") ? address : `${address}:50000`);

/**
 * Returns a form control that assigns one of `roles` ({role: text}) to each machine. It lists the machines
 * without a tenant, and those whose address is in `include`. Its value maps addresses to roles.
 * @param {Record<string, string>} roles
 * @param {string[]} [include]
 */
export function machinePicker(roles, include = []) {
  /** @param {{ value: UI.Picks, onChange(value: UI.Picks): void }} props */
  return function MachinePicker({ value, onChange }) {
    const query = useLoader("/machines", listAll);
    /** @param {Candidate} machine */
    const address = ({ spec }) =>
      include.find((a) => withPort(a) === withPort(spec.managementAddress)) ?? spec.managementAddress;
    /** @param {Candidate} machine */
    const select = (machine) => html`
      <select
        aria-label="Role of ${address(machine)}"
        value=${value[address(machine)] ?? ""}
        onInput=${(e) => onChange({ ...value, [address(machine)]: e.currentTarget.value })}
      >
        ${Object.entries({ "": "Not used", ...roles }).map(([role, text]) => html`<option value=${role}>${text}</option>`)}
      </select>
    `;
    /** @type {UI.Columns<Candidate>} */
    const columns = [
      ["Role", select],
      [
        "Address",
        (machine) =>
          html`${address(machine)} ${!machine.status.connected && html`<${Badge} health="warning">Not connected<//>`}`,
      ],
      ["Hostname", (machine) => machine.status.network?.hostname],
      ["Hardware", hardwareOf],
    ];
    // A listed address may have no machine, for example after that machine has moved.
    /**
     * @param {API.Machine[]} all
     * @returns {Candidate[]}
     */
    const available = (all) => [
      ...include
        .filter((a) => !all.some((machine) => address(machine) === a))
        .map((a) => ({ spec: { managementAddress: a }, status: {} })),
      ...all.filter((machine) => !tenantOf(machine) || include.includes(address(machine)) || value[address(machine)]),
    ];
    const empty = html`No machine is available. <a href="/ui/machines">Register machines</a> first.`;
    return html`<${Card}
      ><${Loaded} query=${query}
        >${(all) => html`<${Table} columns=${columns} rows=${available(all)} rowKey=${address} empty=${empty} />`}<//
      ><//
    >`;
  };
}

/**
 * Returns the addresses that have a role in the value of a machine picker.
 * @param {UI.Picks} value
 * @param {string} role
 */
export const picked = (value, role) => Object.keys(value).filter((address) => value[address] === role);

/** @type {UI.DialogAction} */
export const registerMachine = {
  label: "Register machine",
  primary: true,
  intro: "The machine must be running Talos in maintenance mode.",
  fields: [
    { name: "address", label: "Address", path: "spec.managementAddress", required: true, placeholder: "10.0.0.9" },
    labelsField,
  ],
  submit: (values) => create("Machine", { metadata: metadataOf(values), spec: { managementAddress: values.address } }),
  equivalent: (values) => cli("create", "machine", { address: values.address, labels: labelsFlag(values.labels) }),
};

/** @type {UI.DialogAction} */
const scanNetwork = {
  label: "Scan network",
  intro: "Registers every machine that is running Talos in maintenance mode.",
  fields: [{ name: "cidr", label: "Network", required: true, placeholder: "10.0.0.0/24" }, labelsField],
  equivalent: (values) => cli("discover", values.cidr || "CIDR", { labels: labelsFlag(values.labels) }),
  async submit({ cidr, labels }, { signal, onProgress }) {
    const url = withQuery(path("/machines/discover"), { watch: true });
    /** @type {HTTP.Body<"post", typeof url>} */
    const request = { cidr, labels: parseLabels(labels) };
    const response = await send("POST", url, request, { signal });
    for await (const lines of readLines(response)) {
      for (const line of lines.filter(Boolean)) {
        /** @type {API.DiscoveryEvent} */
        const { scanned, total, result } = JSON.parse(line);
        onProgress({ name: "Addresses scanned", format: String, value: scanned, max: total });
        if (!result) continue;
        const added = result.items.filter((item) => item.new).length;
        return html`<${Notice} health="healthy"
          >Found ${count(result.items.length, "machine")} in maintenance mode, and registered ${added}.<//
        >`;
      }
    }
    throw new ApiError(0, "The scan was interrupted.");
  },
};

/** @param {UI.TabProps<"Machine">} props */
function Overview({ object: machine }) {
  const { hardware = {}, network = {}, ...status } = machine.status;
  const facts = {
    Stage: html`<${Stage} machine=${machine} />`,
    Hostname: network.hostname,
    Address: machine.spec.managementAddress,
    Role: roleName(machine.metadata.labels),
    "Node group": link("NodeGroup", machine.metadata.labels?.[labels.nodeGroup], tenantOf(machine)),
    Talos: status.talosVersion,
    Kubernetes: status.kubernetesVersion,
    Platform: status.platform,
    "Secure Boot": status.secureBoot ? "On" : "Off",
    Extensions: status.schematic?.extensions?.join(", "),
    "Last error": status.lastError,
  };
  const components = {
    CPUs: hardware.processors?.map((p) => html`<div>${p.description} (${count(p.coreCount, "core")})</div>`),
    Memory: hardware.memoryModules && mebibytes(sum(hardware.memoryModules, (module) => module.sizeMb)),
    UUID: hardware.uuid,
  };
  /** @type {UI.Columns<API.BlockDevice>} */
  const disks = [
    ["Disk", (d) => d.name],
    ["Size", (d) => bytes(d.size)],
    ["Type", (d) => [d.type, d.transport].filter(Boolean).join(", ")],
    ["Use", (d) => d.systemDisk && "System"],
  ];
  /** @type {UI.Columns<API.Link>} */
  const links = [
    ["Link", (l) => l.name],
    ["MAC address", (l) => l.mac],
    ["Addresses", (l) => l.addresses?.join(", ")],
  ];
  return html`
    <div class="grid">
      <${Card} title="Machine"><${Facts} of=${facts} /><//>
      <div class="stack">
        <${Card} title="Hardware"
          ><${Facts} of=${components} /><${Table}
            columns=${disks}
            rows=${hardware.blockDevices ?? []}
            empty="No disks were observed."
        /><//>
        <${Card} title="Network"
          ><${Table} columns=${links} rows=${network.links ?? []} empty="No links were observed."
        /><//>
      </div>
    </div>
  `;
}

/** @param {API.Machine} machine */
const machinePath = (machine) => path("/tenants/{name}/machines/{id}", tenantOf(machine), machine.metadata.name);

/** @param {UI.TabProps<"Machine">} props */
function Logs({ object: machine }) {
  const { service } = useParams();
  const url = path("/tenants/{name}/machines/{id}/logs", tenantOf(machine), machine.metadata.name);
  const options = {
    "": "machined",
    kubelet: "kubelet",
    etcd: "etcd",
    apid: "apid",
    containerd: "containerd",
    cri: "cri",
  };
  return html`
    <${Filters} fields=${[{ name: "service", label: "Service", options }]} />
    <${Log} url=${withQuery(url, { service, tail: 500, follow: true })} endless />
  `;
}

/** @param {{ startedAt?: string, finishedAt?: string, failedAt?: string }} [restart] */
const restartWaits = (restart) => restart && !restart.startedAt && !restart.finishedAt && !restart.failedAt;

/** @type {UI.Views} */
export const machineViews = {
  Machine: {
    Overview,
    bulk: ["Restart", "Delete"],
    listActions: () => [scanNetwork, registerMachine],
    tabs: (machine) => tenantOf(machine) && { logs: ["Logs", Logs] },
    actions: (_, machine) => [
      tenantOf(machine) && {
        label: "Restart",
        title: `Restart ${machineTitle(machine)}`,
        intro: "The machine is drained and then reboots. Its pods are evicted.",
        submit: () => api.post(path("/tenants/{name}/machines/{id}/restart", tenantOf(machine), machine.metadata.name)),
        equivalent: () => cli("restart", "machine", machine.metadata.name),
      },
      restartWaits(machine.spec.restart) && {
        label: "Cancel restart",
        title: `Cancel the restart of ${machineTitle(machine)}`,
        intro: "The machine does not reboot, and its drain ends.",
        submit: () =>
          api.post(path("/tenants/{name}/machines/{id}/cancel-restart", tenantOf(machine), machine.metadata.name)),
        equivalent: () => cli("restart", "machine", machine.metadata.name, "--cancel"),
      },
    ],
    deletion: (target, machine) =>
      tenantOf(machine)
        ? {
            danger: `The machine leaves the tenant ${tenantOf(machine)} and is unregistered. It is reset, which erases its data; if it is lost, its disk keeps the tenant's secrets.`,
            confirm: target.title,
            fields: [
              { name: "scaleDown", type: "checkbox", label: "Scale its node group down instead of replacing it" },
              {
                name: "force",
                type: "checkbox",
                label: "The machine is lost: do not contact or reset it",
                when: () => can("admin"),
              },
            ],
            submit: ({ scaleDown, force }) => api.delete(withQuery(machinePath(machine), { scaleDown, force })),
            dryRun: ({ scaleDown, force }) =>
              api.delete(withQuery(machinePath(machine), { scaleDown, force, dryRun: true })),
          }
        : { danger: "The machine's registration and labels will be deleted. The machine itself is not changed." },
  },
};
