import { html } from "../../lib/core.js";
import { create, labelsField, metadataOf, nameField, optionalName, patchSpec } from "../actions.js";
import { api, download, fieldError, listAll, path, saveLink, upload, withQuery } from "../api.js";
import { SourceEditor } from "../editor.js";
import { ActionButton, PageForm, perform } from "../form.js";
import { bytes, cli, count, label, toYAML } from "../format.js";
import {
  collectionPath,
  conditionOf,
  createPage,
  exists,
  labels,
  objectPath,
  pageOf,
  roleName,
  roleNames,
} from "../kinds.js";
import { ObjectCard, ObjectList } from "../list.js";
import { delay, useLoader, useQuery } from "../live.js";
import { dryRunResult, lintYAML, update } from "../manifest.js";
import { navigate } from "../router.js";
import { can, toast } from "../store.js";
import { Badge, Bar, Card, Facts, link, Loaded, ObjectLink, Steps, Table, time } from "../ui.js";
import { versionFields } from "../versions.js";
import { Addons } from "./addons.js";
import { Applies, applyView } from "./applies.js";
import { BootMedia, extensionFields, extensionsOf } from "./boot-media.js";
import { Halts } from "./halts.js";
import { limitFields, limitsOf, setLimits } from "./limits.js";
import { MachineLink, machinePicker, machineTitle, picked, Stage } from "./machines.js";
import { rotationActions, rotationText } from "./rotation.js";
import { EtcdSchedule } from "./schedules.js";

/** @typedef {UI.Values<{ machines: UI.Picks }>} GroupValues */
/** @typedef {UI.Values<{ role: API.ConfigPatchSpec["targetRole"] | "" }>} PatchValues */

/** @param {UI.Values} values */
const onMachines = (values) => values.provider === "metal";
/** @param {UI.Values} values */
const onVMs = (values) => values.provider === "atlas";
/**
 * @param {string} snapshot
 * @param {UI.Values} values
 */
const restoreOf = (snapshot, values) => ({
  metadata: {},
  spec: { snapshot, force: Boolean(values.force), acceptVolumeLoss: Boolean(values.acceptVolumeLoss) },
});
const countField = { type: "number", required: true, attributes: { min: 0, max: 1000 } };

const providerField = {
  name: "provider",
  label: "Run on",
  options: { metal: "Registered machines", atlas: "New virtual machines" },
};
/** @type {UI.Field} */
const imageField = {
  name: "image",
  label: "Talos image",
  kind: "Image",
  path: "spec.providerConfig",
  placeholder: "Automatic",
  when: onVMs,
};
/** @type {UI.Field} */
const repairField = {
  name: "repair",
  label: "Repair automatically",
  type: "checkbox",
  path: "spec.repair",
  help: "Replaces a VM that stays dead for ten minutes. Its boot disk is deleted and Freehold volumes are kept. A VM that may store other persistent volumes is not replaced.",
  when: onVMs,
};
/** @type {UI.Field} */
const pickerField = {
  name: "machines",
  label: "Machines",
  value: {},
  control: machinePicker(roleNames),
  path: ["spec.providerConfig", "spec.count"],
  when: onMachines,
};

/**
 * Returns a node group of `size` VMs or of the machines at `addresses`, depending on the form's provider.
 * @param {string} name
 * @param {string} role
 * @param {GroupValues} values
 * @param {string} size
 * @param {string[]} [addresses]
 */
function nodeGroup(name, role, values, size, addresses = picked(values.machines, role)) {
  const spec = onVMs(values)
    ? {
        count: Number(size),
        providerClass: "atlas",
        providerConfig: values.image ? { image: values.image } : undefined,
        repair: values.repair ? { enabled: true } : undefined,
      }
    : { count: addresses.length, providerClass: "metal", providerConfig: { addresses } };
  return { kind: "NodeGroup", metadata: { name, labels: { [labels.role]: role } }, spec };
}

/**
 * Adds the tenant's name to a manifest, as "freehold apply" expects.
 * @param {string} tenant
 * @param {{ kind: string }} manifest
 */
const inTenant = (tenant, { kind, ...rest }) => ({ kind, tenant, ...rest });

/** @param {GroupValues} values */
function tenantManifests(values) {
  const spec = {
    kubernetesVersion: values.kubernetesVersion,
    talosVersion: values.talosVersion || undefined,
    controlPlaneVIP: values.vip || undefined,
    limits: onVMs(values) ? limitsOf(values, undefined) : undefined,
    ...extensionsOf(values),
  };
  const groups = [
    nodeGroup(`${values.name}-control-plane`, "controlplane", values, values.controlPlanes),
    nodeGroup(`${values.name}-worker`, "worker", values, values.workers),
  ];
  return {
    tenant: { kind: "Tenant", metadata: metadataOf(values), spec },
    groups: groups.filter((group) => group.spec.count > 0),
  };
}

/**
 * Waits up to ten seconds for an object to disappear.
 * @param {UI.Ref} target
 * @param {AbortSignal} signal
 */
async function waitUntilDeleted(target, signal) {
  for (let i = 0; i < 40 && !signal.aborted; i++) {
    if (!(await exists(target))) return;
    await delay(250, signal);
  }
}

/**
 * @param {GroupValues} values
 * @param {UI.SubmitContext} context
 */
async function createTenant(values, { signal }) {
  const { tenant, groups } = tenantManifests(values);
  const target = { kind: "Tenant", name: values.name };
  await api.post(withQuery("/tenants", { dryRun: true }), tenant);
  if (groups[0]?.metadata.labels[labels.role] !== "controlplane") {
    throw fieldError(onVMs(values) ? "controlPlanes" : "machines", "at least one machine must be a control plane");
  }
  await api.post("/tenants", tenant);
  // Node groups can be validated only once their tenant exists. If they are invalid, remove the
  // empty tenant, so that the form can be submitted again.
  try {
    for (const group of groups) {
      await api.post(withQuery(collectionPath("NodeGroup", values.name), { dryRun: true }), group);
    }
  } catch (error) {
    await api.delete(objectPath(target));
    await waitUntilDeleted(target, signal);
    throw error;
  }
  for (const group of groups) {
    await api
      .post(collectionPath("NodeGroup", values.name), group)
      .catch((e) => toast(`Node group ${group.metadata.name} was not created: ${e.message}`, "failing"));
  }
  navigate(pageOf(target));
}

/**
 * @param {API.TenantVersions} versions
 * @returns {UI.Form}
 */
const tenantForm = (versions) => ({
  fields: [
    nameField,
    labelsField,
    ...versionFields(versions.items, versions, "default"),
    providerField,
    imageField,
    ...extensionFields({}),
    {
      name: "vip",
      label: "Control plane VIP",
      path: "spec.controlPlaneVIP",
      help: "An unused address that keeps the API reachable if a machine fails.",
      when: onMachines,
    },
    { ...countField, name: "controlPlanes", label: "Control planes", value: "3", path: "spec.count", when: onVMs },
    { ...countField, name: "workers", label: "Workers", value: "2", when: onVMs },
    repairField,
    ...limitFields({}).map((field) => ({ ...field, when: onVMs })),
    {
      ...pickerField,
      help: "Talos is installed on the chosen machines, which erases their install disks. Three control planes survive the loss of one.",
    },
  ],
  submit: createTenant,
  submitLabel: "Create tenant",
  /** @param {GroupValues} values */
  equivalent(values) {
    const { tenant, groups } = tenantManifests(values);
    const manifests = [tenant, ...groups.map((group) => inTenant(values.name, group))];
    return manifests.map(toYAML).join("---\n");
  },
});

function NewTenant() {
  const query = useQuery("/tenant-versions");
  return html`<${Loaded} query=${query}>${(versions) => html`<${PageForm} ...${tenantForm(versions)} />`}<//>`;
}

/**
 * @param {string} tenant
 * @returns {UI.DialogAction}
 */
function addNodeGroup(tenant) {
  /** @param {GroupValues} values */
  const manifest = (values) =>
    nodeGroup(values.name, values.role, values, values.count, picked(values.machines, "member"));
  return {
    label: "Add node group",
    fields: [
      nameField,
      { name: "role", label: "Role", options: roleNames, value: "worker", path: "metadata.labels" },
      providerField,
      imageField,
      { ...countField, name: "count", label: "Machines", value: "1", path: "spec.count", when: onVMs },
      repairField,
      { ...pickerField, control: machinePicker({ member: "Add" }) },
    ],
    /** @param {GroupValues} values */
    submit: (values) => api.post(collectionPath("NodeGroup", tenant), manifest(values)),
    /** @param {GroupValues} values */
    equivalent: (values) => toYAML(inTenant(tenant, manifest(values))),
  };
}

/** @param {API.NodeGroupSpec} spec */
function listedAddresses({ providerConfig = {} }) {
  // Each provider has its own schema for this field, so the OpenAPI document has none.
  const { address, addresses } = /** @type {{ address?: string, addresses?: string[] }} */ (providerConfig);
  return [address ?? [], addresses ?? []].flat();
}

/**
 * @param {API.NodeGroupSpec} spec
 * @returns {UI.Field[]}
 */
function scaleFields(spec) {
  const members = listedAddresses(spec);
  if (members.length === 0) {
    return [{ ...countField, name: "count", label: "Machines", value: String(spec.count), path: "spec.count" }];
  }
  const value = Object.fromEntries(members.map((address) => [address, "member"]));
  return [{ ...pickerField, when: undefined, value, control: machinePicker({ member: "Member" }, members) }];
}

/** @param {UI.Values<{ machines?: UI.Picks }>} values */
function scaledSpec(values) {
  if (!values.machines) return { count: Number(values.count) };
  const addresses = picked(values.machines, "member");
  return { count: addresses.length, providerConfig: { address: null, addresses: addresses.length ? addresses : null } };
}

/**
 * @param {UI.Ref} target
 * @param {API.NodeGroup} group
 */
const scale = (target, group) => ({
  label: "Scale",
  title: `Scale ${target.name}`,
  intro: "Machines that leave the group are drained and then reset or destroyed, which erases their data.",
  ...patchSpec(target, group, scaledSpec, scaleFields),
});

/** @param {UI.Ref<"Tenant">} target */
async function openUpgrade(target) {
  const tenant = await api.get(objectPath(target));
  const { items } = await api.get(withQuery("/tenant-versions", { tenant: target.name }));
  await perform({
    label: "Upgrade",
    title: `Upgrade ${target.name}`,
    intro: "Machines are upgraded one at a time, starting with the control plane. A Talos upgrade reboots them.",
    ...patchSpec(
      target,
      tenant,
      ({ kubernetesVersion, talosVersion }) => ({ kubernetesVersion, talosVersion }),
      (spec) => versionFields(items, spec, "current"),
    ),
  });
}

/** @param {API.Machine | API.NodeGroup} object */
const roleOf = (object) => roleName(object.metadata.labels);

/** @param {{ query: UI.Query<API.Machine[]> }} props */
function Machines({ query }) {
  /** @type {UI.Columns<API.Machine>} */
  const columns = [
    [
      "Name",
      (machine) =>
        html`<${ObjectLink} to=${{ kind: "Machine", name: machine.metadata.name, title: machineTitle(machine) }} />`,
    ],
    ["Role", roleOf],
    [
      "Stage",
      (machine) =>
        html`<${Stage} machine=${machine} />
          <div class="cause">${conditionOf(machine, "Ready")?.message}</div>`,
    ],
    ["Address", (machine) => machine.spec.managementAddress],
    ["Hostname", (machine) => machine.status.network?.hostname],
    ["Talos", (machine) => machine.status.talosVersion],
    ["Kubernetes", (machine) => machine.status.kubernetesVersion],
  ];
  /** @param {API.Machine[]} machines */
  const sorted = (machines) =>
    machines.toSorted(
      (a, b) => roleOf(a)?.localeCompare(roleOf(b) ?? "") || machineTitle(a).localeCompare(machineTitle(b)),
    );
  return html`
    <${Card} title="Machines">
      <${Loaded} query=${query}
        >${(machines) =>
          html`<${Table}
            columns=${columns}
            rows=${sorted(machines).slice(0, 100)}
            rowKey=${(machine) => machine.metadata.name}
            empty="No machine has been assigned yet."
          />`}<//
      >
    <//>
  `;
}

/** @param {UI.TabProps<"Tenant">} props */
function Overview({ target: { name }, object: { spec, status } }) {
  const machines = useLoader(path("/tenants/{name}/machines", name), listAll);
  const groups = useLoader(collectionPath("NodeGroup", name), listAll);
  const all = machines.data ?? [];
  /** @param {API.Machine} machine */
  const groupOf = (machine) =>
    groups.data?.find((group) => group.metadata.name === machine.metadata.labels?.[labels.nodeGroup]);
  /**
   * @param {"kubernetesVersion" | "talosVersion"} field
   * @param {(machine: API.Machine) => string | undefined} desired
   */
  const running = (field, desired) =>
    all.filter((machine) => machine.status[field]?.replace(/^v/, "") === desired(machine)).length;
  const notReadyHealth = status.phase === "forming" ? "idle" : "failing";
  /**
   * @param {boolean} ready
   * @param {string} text
   */
  const readiness = (ready, text) =>
    html`<${Badge} health=${ready ? "healthy" : notReadyHealth}>${ready ? text : "Not ready"}<//>`;
  const facts = {
    Endpoint: status.controlPlaneEndpoint,
    "Kubernetes API": readiness(status.apiReady, "Ready"),
    "Control plane": readiness(status.controlPlaneReady, "Ready, with quorum"),
    "Network plugin": spec.plugins?.cni?.type ?? "flannel",
    "Pod network": spec.podNetwork?.join(", "),
    "Credential rotation": rotationText(status.rotation),
  };
  /** @param {API.NodeGroup} group */
  const target = (group) => ({ kind: "NodeGroup", parent: name, name: group.metadata.name });
  /** @type {UI.Columns<API.NodeGroup>} */
  const columns = [
    ["Name", (group) => link("NodeGroup", group.metadata.name, name)],
    ["Role", roleOf],
    ["Provider", (group) => group.spec.providerClass],
    ["Repair", (group) => (group.spec.repair?.enabled ? "Automatic" : "Manual")],
    ["Healthy", (group) => `${group.status.machines?.healthy ?? 0} of ${group.spec.count}`],
    ["", (group) => html`<${ActionButton} small action=${scale(target(group), group)} />`],
  ];
  return html`
    <${Halts} tenant=${name} halts=${status.halts ?? []} />
    <div class="grid">
      <${Card} title="Cluster"><${Facts} of=${facts} /><//>
      <${Card} title="Machines in the desired state">
        <div class="padded">
          <${Bar} format=${String} name="Healthy" value=${status.machines?.healthy} max=${status.machines?.total} />
          <${Bar}
            format=${String}
            name="Kubernetes ${spec.kubernetesVersion}"
            value=${running("kubernetesVersion", () => spec.kubernetesVersion)}
            max=${all.length}
          />
          <${Bar}
            format=${String}
            name="Talos ${spec.talosVersion}"
            value=${running("talosVersion", (machine) => groupOf(machine)?.spec.talosVersion ?? spec.talosVersion)}
            max=${all.length}
          />
        </div>
      <//>
    </div>
    <${Card} title="Node groups" actions=${html`<${ActionButton} small action=${addNodeGroup(name)} />`}>
      <${Loaded} query=${groups}
        >${(rows) =>
          html`<${Table}
            columns=${columns}
            rows=${rows}
            rowKey=${(group) => group.metadata.name}
            empty="Add a control plane to form the cluster."
          />`}<//
      >
    <//>
    <${Addons} addons=${status.addons ?? []} />
    <${Machines} query=${machines} />
  `;
}

/** @param {UI.TabProps<"Tenant">} props */
const Patches = ({ target: { name: parent } }) => html`
  <${ObjectCard}
    title="Config patches"
    kind="ConfigPatch"
    filter=${{ parent }}
    more=${withQuery("/ui/patches", { parent })}
    actions=${html`<${ActionButton} small action=${{ label: "Create patch", href: createPage("ConfigPatch", { parent }) }} />`}
    empty="A patch changes the Talos configuration of the tenant's machines."
  />
`;

/**
 * @param {PatchValues} values
 * @param {string} patch
 */
const patchManifest = (values, patch) => ({
  kind: "ConfigPatch",
  metadata: { name: values.name },
  spec: { targetRole: values.role || undefined, patch },
});

/** @param {{ parent?: string }} props */
function NewPatch({ parent }) {
  /** @type {UI.Field[]} */
  const fields = [
    { name: "tenant", label: "Tenant", kind: "Tenant", value: parent, required: true },
    nameField,
    { name: "role", label: "Applies to", path: "spec.targetRole", options: { "": "All machines", ...roleNames } },
  ];
  /**
   * @param {string} patch
   * @param {PatchValues} values
   */
  async function preview(patch, values) {
    if (!values.tenant) throw fieldError("tenant", "is required");
    return dryRunResult(
      await api.post(
        withQuery(collectionPath("ConfigPatch", values.tenant), { dryRun: true }),
        patchManifest(values, patch),
      ),
    );
  }
  /**
   * @param {string} patch
   * @param {PatchValues} values
   */
  const save = (patch, values) => create("ConfigPatch", patchManifest(values, patch), values.tenant);
  /**
   * @param {string} patch
   * @param {PatchValues} values
   */
  const equivalent = (patch, values) => toYAML(inTenant(values.tenant, patchManifest(values, patch)));
  return html`
    <${SourceEditor}
      name="Patch"
      creating
      source=${"machine:\n  nodeLabels:\n    example.com/rack: a\n"}
      fields=${fields}
      lint=${lintYAML}
      preview=${preview}
      save=${save}
      saveLabel="Create patch"
      equivalent=${equivalent}
    />
  `;
}

/** @param {UI.TabProps<"ConfigPatch">} props */
function PatchEditor({ target, object }) {
  /** @param {API.ConfigPatch} object */
  const format = (object) => object.spec.patch;
  /**
   * @param {string} patch
   * @param {import("../manifest.js").UpdateMode} options
   */
  const put = (patch, options) =>
    update(target, { format, change: (latest) => ({ ...latest, spec: { ...latest.spec, patch } }), ...options });
  const { targetMachine, targetRole = "" } = object.spec;
  const scope = targetMachine
    ? html`<${MachineLink} name=${targetMachine} />`
    : roleNames[targetRole] || "All machines";
  return html`
    <p>Applies to: ${scope}</p>
    <${SourceEditor}
      name="Patch"
      source=${format(object)}
      readOnly=${!can("edit")}
      lint=${lintYAML}
      preview=${async (patch) => dryRunResult(await put(patch, { dryRun: true }))}
      save=${(patch, _, base) => put(patch, { base }).then(format)}
      equivalent=${() => cli("edit", "patch", target.name, { tenant: target.parent })}
    />
  `;
}

/** @param {UI.TabProps<"Tenant">} props */
function Etcd({ target, object }) {
  const parent = target.name;
  /** @type {UI.DialogAction} */
  const take = {
    label: "Take snapshot",
    fields: [optionalName, { name: "description", label: "Description", path: "spec.description" }],
    submit: (values) =>
      api.post(collectionPath("EtcdSnapshot", parent), {
        metadata: metadataOf(values),
        spec: { description: values.description },
      }),
    equivalent: (values) =>
      cli("create", "etcd-snapshot", values.name || undefined, { tenant: parent, description: values.description }),
  };
  /** @type {UI.DialogAction} */
  const uploadFile = {
    label: "Upload snapshot",
    role: "admin",
    fields: [
      nameField,
      { name: "file", label: "Snapshot or database file of this cluster", type: "file", required: true },
    ],
    /**
     * @param {UI.Values<{ file: File }>} values
     * @param {UI.SubmitContext} context
     */
    submit: (values, { signal, onProgress }) =>
      upload(path("/tenants/{name}/etcd-snapshots/{id}/data", parent, values.name), values.file, {
        signal,
        onProgress: (value, max) => onProgress({ name: "Uploaded", value, max, format: bytes }),
      }),
    /** @param {UI.Values<{ file: File }>} values */
    equivalent: (values) =>
      cli("create", "etcd-snapshot", values.name, { tenant: parent, "from-file": values.file?.name }),
  };
  return html`
    <${EtcdSchedule} target=${target} object=${object} />
    <${ObjectCard}
      title="Snapshots"
      kind="EtcdSnapshot"
      filter=${{ parent }}
      more=${withQuery("/ui/etcd-snapshots", { parent })}
      actions=${html`<${ActionButton} small action=${take} /><${ActionButton} small action=${uploadFile} />`}
    />
    <${ObjectCard}
      title="Restores"
      kind="EtcdRestore"
      filter=${{ parent }}
      more=${withQuery("/ui/etcd-restores", { parent })}
    />
  `;
}

/** @param {UI.TabProps<"EtcdSnapshot">} props */
function SnapshotOverview({ object: { spec, status } }) {
  const facts = {
    Description: spec.description,
    Taken: time(status.takenAt),
    Trigger: [label(status.trigger), status.upgrade].filter(Boolean).join(" to "),
    Machine: status.machine && html`<${MachineLink} name=${status.machine} />`,
    Source: status.withoutQuorum ? "The machine's database file, while etcd had no quorum" : undefined,
    Kubernetes: status.kubernetesVersion,
    Size: status.size && bytes(status.size),
    "SHA-256": status.sha256 && html`<code>${status.sha256}</code>`,
  };
  return html`<${Card} title="Snapshot"><${Facts} of=${facts} /><//>`;
}

/** @param {UI.TabProps<"EtcdRestore">} props */
function RestoreOverview({ target, object: { spec, status } }) {
  const phases = ["verifying", "preparing", "wiping", "recovering", "restored"];
  const current = status.phase === "restored" ? phases.length : phases.indexOf(status.phase ?? "verifying");
  const facts = {
    Snapshot: link("EtcdSnapshot", spec.snapshot, target.parent),
    Phase: current < 0 ? label(status.phase) : html`<${Steps} steps=${phases.map(label)} current=${current} />`,
    "Restored on": status.recovery?.machine && html`<${MachineLink} name=${status.recovery.machine} />`,
  };
  return html`<${Card} title="Restore"><${Facts} of=${facts} /><//>`;
}

/** @param {UI.TabProps<"Tenant">} props */
const TenantMachines = ({ target }) => html`<${ObjectList} kind="Machine" filter=${{ parent: target.name }} />`;

/**
 * @param {string} tenant
 * @param {"kubeconfig" | "talosconfig"} name
 */
const credential = (tenant, name) => ({
  label: `Download ${name}`,
  run: () => download(path(`/tenants/{name}/${name}`, tenant), `${tenant}.${name}`),
});

/** @type {UI.Views} */
export const tenantViews = {
  Tenant: {
    Overview,
    New: NewTenant,
    bulk: ["Pause", "Resume", "Delete"],
    /** @param {GroupValues} values */
    manifest: (values) => tenantManifests(values).tenant,
    tabs: () => ({
      machines: ["Machines", TenantMachines],
      applies: ["Applies", Applies],
      patches: ["Patches", Patches],
      media: ["Boot media", BootMedia],
      etcd: ["etcd", Etcd],
    }),
    actions: (target, tenant) => [
      { ...credential(target.name, "kubeconfig"), primary: true },
      { label: "Upgrade", visible: true, run: () => openUpgrade(target) },
      credential(target.name, "talosconfig"),
      ...rotationActions(target.name, tenant.status.rotation),
      setLimits(target, tenant),
      {
        label: tenant.spec.paused ? "Resume" : "Pause",
        intro: tenant.spec.paused
          ? "Pending changes will be applied."
          : "No apply, update, removal or restart will start. Machines are still observed.",
        ...patchSpec(target, tenant, () => ({ paused: !tenant.spec.paused })),
      },
    ],
    deletion: (target, { status }) => ({
      danger: `The cluster will be lost with all of its workloads, volumes, secrets and etcd snapshots. Its ${count(status.machines?.total ?? 0, "machine")} will be reset or destroyed.`,
      confirm: target.name,
    }),
  },
  NodeGroup: {
    actions: (target, group) => [scale(target, group)],
    deletion: (target, { spec }) => ({
      danger: `Its ${count(spec.count, "machine")} will be reset or destroyed, which erases all data on them.`,
      confirm: target.name,
    }),
  },
  ConfigPatch: {
    New: NewPatch,
    manifest: patchManifest,
    Overview: PatchEditor,
    deletion: () => ({
      danger: "The patch will be deleted, and its machines reconfigured without it. They may reboot.",
    }),
  },
  EtcdSnapshot: {
    Overview: SnapshotOverview,
    actions: (target, { status }) =>
      status.phase === "ready"
        ? [
            {
              label: "Download",
              role: "admin",
              visible: true,
              run() {
                const url = path("/tenants/{name}/etcd-snapshots/{id}/data", target.parent, target.name);
                saveLink(`/api/v1${url}`, `${target.name}.db`);
              },
            },
            {
              label: "Restore",
              role: "admin",
              visible: true,
              danger: `The control plane machines of ${target.parent} reboot, and their EPHEMERAL partitions are wiped. All changes to Kubernetes objects since this snapshot will be lost.`,
              confirm: target.parent,
              fields: [
                {
                  name: "force",
                  type: "checkbox",
                  label: "Force: restore even if etcd has quorum",
                  path: "spec.force",
                },
                {
                  name: "acceptVolumeLoss",
                  type: "checkbox",
                  label: "Accept volume loss: restore even if those partitions hold volumes",
                  path: "spec.acceptVolumeLoss",
                },
              ],
              dryRun: (values) =>
                api.post(
                  withQuery(collectionPath("EtcdRestore", target.parent), { dryRun: true }),
                  restoreOf(target.name, values),
                ),
              submit: (values) => create("EtcdRestore", restoreOf(target.name, values), target.parent),
              equivalent: (values) =>
                cli("restore", "tenant", target.parent, {
                  snapshot: target.name,
                  force: values.force,
                  "accept-volume-loss": values.acceptVolumeLoss,
                }),
            },
          ]
        : [],
    deletion: () => ({ danger: "The snapshot's data will be deleted. The cluster can no longer be restored from it." }),
  },
  EtcdRestore: {
    Overview: RestoreOverview,
    deletion: (_, { status }) =>
      status.phase === "restored" || status.phase === "failed"
        ? {}
        : {
            label: "Cancel restore",
            danger: "Machines that were already wiped stay wiped, so etcd may need another restore.",
          },
  },
  Apply: applyView,
};
