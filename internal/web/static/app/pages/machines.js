import { html } from "../../lib/core.js";
import { create, labelsField, metadataOf } from "../actions.js";
import { api, ApiError, listAll, path, readLines, send, withQuery } from "../api.js";
import { bytes, cli, count, label, labelsFlag, mebibytes, parseLabels, sum } from "../format.js";
import { labels, roleNames } from "../kinds.js";
import { Filters } from "../list.js";
import { useQuery } from "../live.js";
import { Log } from "../log.js";
import { useParams } from "../router.js";
import { can } from "../store.js";
import { Badge, Card, Facts, link, Loaded, Notice, Steps, Table } from "../ui.js";

const tenantOf = (m) => m.metadata.labels?.[labels.tenant];

export const machineTitle = (m) => m.status.network?.hostname || m.spec.managementAddress || m.metadata.name;

function hardwareOf({ status: { hardware = {} } }) {
  const { processors = [], memoryModules = [], blockDevices = [] } = hardware;
  if (processors.length === 0) return "Not observed";
  const disks = blockDevices.map((d) => bytes(d.size)).join(" + ");
  return [
    count(
      sum(processors, (p) => p.coreCount),
      "core",
    ),
    mebibytes(sum(memoryModules, (m) => m.sizeMb)),
    disks,
  ].join(" · ");
}

const stages = ["initializing", "installing", "configuring", "ready"];

/** The stage of a machine: as steps while it joins its tenant, and otherwise as a badge. */
export function Stage({ machine: { status } }) {
  const current = stages.indexOf(status.stage || "initializing");
  if (status.stage === "ready")
    return html`<${Badge} health=${status.connected ? "healthy" : "failing"}
      >${status.connected ? "Ready" : "Disconnected"}<//
    >`;
  if (current < 0)
    return html`<${Badge} health=${status.stage === "off" ? "failing" : "progressing"}>${label(status.stage)}<//>`;
  return html`<${Steps} steps=${stages.map(label)} current=${current} />`;
}

const withPort = (address) => (address?.includes(":") ? address : `${address}:50000`);

/**
 * Returns a form control that gives unassigned machines, and those at the addresses `include`, one
 * of `roles` ({role: text}). Its value maps addresses to roles.
 */
export function machinePicker(roles, include = []) {
  return function MachinePicker({ value, onChange }) {
    const query = useQuery("/machines", { load: listAll });
    const address = ({ spec }) =>
      include.find((a) => withPort(a) === withPort(spec.managementAddress)) ?? spec.managementAddress;
    const select = (m) => html`
      <select
        aria-label="Role of ${address(m)}"
        value=${value[address(m)] ?? ""}
        onInput=${(e) => onChange({ ...value, [address(m)]: e.target.value })}
      >
        ${Object.entries({ "": "Not used", ...roles }).map(([role, text]) => html`<option value=${role}>${text}</option>`)}
      </select>
    `;
    const columns = [
      ["Role", select],
      [
        "Address",
        (m) => html`${address(m)} ${!m.status.connected && html`<${Badge} health="warning">Not connected<//>`}`,
      ],
      ["Hostname", (m) => m.status.network?.hostname],
      ["Hardware", hardwareOf],
    ];
    // A listed address may have no machine, for example after that machine has moved.
    const available = (all) => [
      ...include
        .filter((a) => !all.some((m) => address(m) === a))
        .map((a) => ({ spec: { managementAddress: a }, status: {} })),
      ...all.filter((m) => !tenantOf(m) || include.includes(address(m)) || value[address(m)]),
    ];
    const empty = html`No machine is available. <a href="/ui/machines">Register machines</a> first.`;
    return html`<${Card}
      ><${Loaded} query=${query}
        >${(all) => html`<${Table} columns=${columns} rows=${available(all)} rowKey=${address} empty=${empty} />`}<//
      ><//
    >`;
  };
}

/** Returns the addresses that have a role in the value of a machine picker. */
export const picked = (value, role) => Object.keys(value).filter((address) => value[address] === role);

export const registerMachine = {
  label: "Register machine",
  primary: true,
  intro: "The machine must be running Talos in maintenance mode.",
  fields: [
    { name: "address", label: "Address", path: "spec.managementAddress", required: true, placeholder: "10.0.0.9" },
    labelsField,
  ],
  submit: (v) => create("Machine", { metadata: metadataOf(v), spec: { managementAddress: v.address } }),
  equivalent: (v) => cli("create", "machine", { address: v.address, labels: labelsFlag(v.labels) }),
};

const scanNetwork = {
  label: "Scan network",
  intro: "Registers every machine that is running Talos in maintenance mode.",
  fields: [{ name: "cidr", label: "Network", required: true, placeholder: "10.0.0.0/24" }, labelsField],
  equivalent: (v) => cli("discover", v.cidr || "CIDR", { labels: labelsFlag(v.labels) }),
  async submit({ cidr, labels }, { signal, onProgress }) {
    const response = await send(
      "POST",
      "/machines/discover?watch=true",
      { cidr, labels: parseLabels(labels) },
      { signal },
    );
    for await (const lines of readLines(response)) {
      for (const { scanned, total, result } of lines.filter(Boolean).map((line) => JSON.parse(line))) {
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

function Overview({ object: m }) {
  const { hardware = {}, network = {}, ...s } = m.status;
  const facts = {
    Stage: tenantOf(m) ? html`<${Stage} machine=${m} />` : s.maintenance && "Maintenance mode",
    Address: m.spec.managementAddress,
    Role: roleNames[m.metadata.labels?.[labels.role]],
    "Node group": link("NodeGroup", m.metadata.labels?.[labels.nodeGroup], tenantOf(m)),
    Talos: s.talosVersion,
    Kubernetes: s.kubernetesVersion,
    Platform: s.platform,
    "Secure Boot": s.secureBoot ? "On" : "Off",
    Extensions: s.schematic?.extensions?.join(", "),
    "Last error": s.lastError,
  };
  const components = {
    CPUs: hardware.processors?.map((p) => html`<div>${p.description} (${count(p.coreCount, "core")})</div>`),
    Memory: hardware.memoryModules && mebibytes(sum(hardware.memoryModules, (module) => module.sizeMb)),
    UUID: hardware.uuid,
  };
  const disks = [
    ["Disk", (d) => d.name],
    ["Size", (d) => bytes(d.size)],
    ["Type", (d) => [d.type, d.transport].filter(Boolean).join(", ")],
    ["Use", (d) => d.systemDisk && "System"],
  ];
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

const machinePath = (m) => path`/tenants/${tenantOf(m)}/machines/${m.metadata.name}`;

function Logs({ object: m }) {
  const { service } = useParams();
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
    <${Log} url=${withQuery(`${machinePath(m)}/logs`, { service, tail: 500, follow: true })} endless />
  `;
}

export const machineViews = {
  Machine: {
    Overview,
    listActions: () => [scanNetwork, registerMachine],
    tabs: (m) => tenantOf(m) && { logs: ["Logs", Logs] },
    actions: (_, m) => [
      tenantOf(m) && {
        label: "Restart",
        title: `Restart ${machineTitle(m)}`,
        intro: "The machine is drained and then reboots. Its pods are evicted.",
        submit: () => api.post(`${machinePath(m)}/restart`),
        equivalent: () => cli("restart", "machine", m.metadata.name),
      },
    ],
    deletion: (target, m) =>
      tenantOf(m)
        ? {
            danger: `The machine leaves the tenant ${tenantOf(m)} and is unregistered. It is reset, which erases its data; if it is lost, its disk keeps the tenant's secrets.`,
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
            submit: ({ scaleDown, force }) => api.delete(withQuery(machinePath(m), { scaleDown, force })),
          }
        : { danger: "The machine's registration and labels will be deleted. The machine itself is not changed." },
  },
};
