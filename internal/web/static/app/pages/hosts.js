import { html } from "../../lib/core.js";
import { joinInstructions, labelsField, metadataOf, patchSpec } from "../actions.js";
import { api, listAll } from "../api.js";
import { cli, count, cpus, label, labelsFlag, mebibytes, sum } from "../format.js";
import { conditionOf, pageOf } from "../kinds.js";
import { ObjectCard, ObjectList } from "../list.js";
import { useLoader } from "../live.js";
import { Bar, Card, Facts, time } from "../ui.js";
import { Usage } from "../usage.js";
import { HostLoss } from "./failover.js";
import { ActiveMigrations } from "./migrations.js";
import { RegionCA, rotateRegionCA } from "./region-ca.js";

/** @param {API.Host} host */
const isReady = (host) => conditionOf(host, "Ready")?.status === "True";

/** @param {API.Host} host */
const acceptsVMs = (host) => isReady(host) && !host.spec.drain && !host.spec.unschedulable;

/** @param {API.Host} host */
function scheduling(host) {
  if (acceptsVMs(host)) return "Accepts VMs";
  return isReady(host) ? "Accepts no new VMs" : "Accepts no new VMs until it is ready";
}

/**
 * The capacity of the hosts that accept VMs.
 * @param {{ hosts: API.Host[] }} props
 */
export function AvailableCapacity({ hosts }) {
  const available = hosts.filter(acceptsVMs);
  const omitted = hosts.length - available.length;
  return html`
    ${available.length > 0 && html`<${Capacity} hosts=${available} />`}
    ${omitted > 0 && html`<p class="muted">Not counted: ${count(omitted, "host")} accepting no new VMs.</p>`}
  `;
}

/**
 * Bars for the resources that VMs have reserved on hosts.
 * @param {{ hosts: API.Host[] }} props
 */
function Capacity({ hosts }) {
  /**
   * @param {string} name
   * @param {keyof API.Allocation} field
   * @param {(value: number) => string} format
   * @param {boolean} [limit]
   */
  const bar = (name, field, format, limit) =>
    html`<${Bar}
      name=${name}
      value=${sum(hosts, (h) => h.status.allocated?.[field])}
      max=${sum(hosts, (h) => h.status.capacity?.[field])}
      format=${format}
      limit=${limit}
    />`;
  return [
    bar("CPU", "cpuMillicores", cpus),
    bar("Memory", "memoryMiB", mebibytes, true),
    bar("Disk", "diskMiB", mebibytes, true),
  ];
}

/** @type {UI.DialogAction} */
export const addHost = {
  label: "Add host",
  role: "admin",
  primary: true,
  intro: "Creates a single-use join token for a VM host.",
  fields: [labelsField],
  equivalent: (values) => cli("create", "host-token", { labels: labelsFlag(values.labels) }),
  async submit(values) {
    const instructions = await joinInstructions("host");
    const { status } = await api.post("/host-tokens", { metadata: metadataOf(values), spec: {} });
    return instructions({ token: status.token });
  },
};

/**
 * The capacity of the hosts on one page of a list.
 * @param {{ names: string[] }} props
 */
function Cards({ names }) {
  const hosts = useLoader("/hosts", listAll).data?.filter((h) => names.includes(h.metadata.name)) ?? [];
  return html`
    <div class="cards">
      ${hosts.map(
        (h) => html`
          <${Card}
            key=${h.metadata.name}
            title=${h.metadata.name}
            actions=${html`<span class="muted">${count(h.status.allocated?.virtualMachines ?? 0, "VM")}</span>`}
          >
            <div class="padded">
              <${Capacity} hosts=${[h]} />${!acceptsVMs(h) && html`<p class="muted">${scheduling(h)}</p>`}
            </div>
          <//>
        `,
      )}
    </div>
    <${RegionCA} />
  `;
}

/** @param {API.Condition} fence */
function describeFence({ status, reason }) {
  if (reason === "Checking") return "May be fenced";
  if (reason === "Lifting") return "The fence is being lifted";
  return status === "True" ? "Fenced" : "Being fenced";
}

/** @param {API.Bridge} bridge */
function describeBridge({ name, up, vlanFiltering }) {
  if (!up) return `${name} (down)`;
  return vlanFiltering ? `${name} (filters VLANs)` : name;
}

/** @param {UI.TabProps<"Host">} props */
function Overview({ target, object: host }) {
  const { registration, versions = {}, certificate, unknownVMs, features = {} } = host.status;
  const fence = conditionOf(host, "Fenced");
  const offered = [features.uefi && "UEFI", features.secureBoot && "Secure Boot", features.tpm && "TPM"];
  const facts = {
    Address: registration?.address,
    Architecture: registration?.architecture,
    Scheduling: scheduling(host),
    "Shared storage": fence && describeFence(fence),
    "Optional VM hardware": offered.filter(Boolean).join(", ") || "None",
    Bridges: features.bridges?.map(describeBridge).join(", "),
    ...Object.fromEntries(Object.entries(versions).map(([name, version]) => [label(name), version])),
    "Certificate expires": time(certificate?.expiresAt),
    "Unknown VMs": unknownVMs?.map((vm) => vm.id).join(", "),
  };
  return html`
    <${ActiveMigrations} match=${({ source, destination }) => [source, destination].includes(target.name)} />
    <div class="grid">
      <${Card} title="Host" actions=${html`<a href="/ui/topology?host=${target.name}">Failure impact</a>`}
        ><${Facts} of=${facts}
      /><//>
      <${Card} title="Reserved capacity"
        ><div class="padded"><${Capacity} hosts=${[host]} /></div
      ><//>
    </div>
    <${ObjectCard}
      title="Virtual machines"
      kind="VirtualMachine"
      filter=${{ host: target.name }}
      more=${pageOf(target, "vms")}
    />
    <${HostLoss} host=${target.name} />
    <${Usage} host=${target.name} />
  `;
}

/** @param {UI.TabProps<"Host">} props */
const HostVMs = ({ target }) => html`<${ObjectList} kind="VirtualMachine" filter=${{ host: target.name }} />`;

/**
 * @param {UI.Ref<"Host">} target
 * @param {API.Host} host
 * @returns {UI.Actions}
 */
function actions(target, host) {
  const { spec, status } = host;
  /**
   * @param {string} label
   * @param {string} intro
   * @param {API.HostSpec} change
   */
  const action = (label, intro, change) => ({
    ...patchSpec(target, host, () => change),
    label,
    intro,
    title: `${label} ${target.name}`,
    visible: true,
    equivalent: () => cli(label.toLowerCase(), "host", target.name),
  });
  const vms = count(status.allocated?.virtualMachines ?? 0, "VM");
  const mayAllowReboot = spec.drain && !spec.allowReboot;
  return [
    !spec.drain &&
      action("Drain", `Moves ${vms} to other hosts, and accepts no new ones. A VM that cannot move live waits.`, {
        drain: true,
      }),
    mayAllowReboot && {
      ...action("Allow reboots", "The drain reboots the VMs that cannot move live, except those of tenants.", {
        allowReboot: true,
      }),
      title: `Allow reboots on ${target.name}`,
      equivalent: () => cli("drain", "host", target.name, { "allow-reboot": true }),
    },
    spec.drain || spec.unschedulable
      ? action("Uncordon", "The host accepts VMs again, and its drain ends.", { drain: false, unschedulable: false })
      : action("Cordon", "The host accepts no new VMs. Its VMs keep running.", { unschedulable: true }),
  ];
}

/** @type {UI.Views} */
export const hostViews = {
  Host: {
    Overview,
    actions,
    bulk: ["Cordon", "Uncordon", "Delete"],
    BelowList: Cards,
    listActions: () => [addHost, rotateRegionCA],
    tabs: () => ({ vms: ["Virtual machines", HostVMs] }),
    deletion: (target) => ({
      danger:
        "The host loses its access, and must join again to be used. If you force the deletion, its VMs and volumes become lost unless they fail over, and the VMs are not stopped, so power the host off first.",
      confirm: target.name,
      fields: [{ name: "force", type: "checkbox", label: "Delete it even if it has VMs, volumes or load balancers" }],
    }),
  },
  HostToken: { listActions: () => [addHost] },
};
