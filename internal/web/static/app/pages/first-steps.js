// The overview's guide from an empty installation to a shell in a VM.
import { html, useState } from "../../lib/core.js";
import { nameField } from "../actions.js";
import { api } from "../api.js";
import { ActionButton } from "../form.js";
import { capitalize, cli, splitList, total } from "../format.js";
import { createPage, kinds, labels, summaries } from "../kinds.js";
import { useLoader } from "../live.js";
import { needsFirstSteps, stepOf } from "../steps.js";
import { can } from "../store.js";
import { Badge, Card, Icon, Loaded, ObjectLink, Status } from "../ui.js";
import { addHost } from "./hosts.js";
import { registerMachine } from "./machines.js";
import { addNode } from "./nodes.js";
import { addSSHKey, ownSSHKeys } from "./sshkeys.js";
import { Connect } from "./vms.js";

const hiddenKey = "first-steps-hidden";

/** @type {UI.DialogAction} */
const addPool = {
  label: "Create address pool",
  role: "admin",
  fields: [
    { ...nameField, value: "lan" },
    {
      name: "ranges",
      label: "Addresses",
      path: "spec.ranges",
      required: true,
      placeholder: "192.0.2.100-192.0.2.199",
      help: "Unused addresses on the hosts' LAN, outside your DHCP range.",
    },
  ],
  submit: ({ name, ranges }) => api.post("/address-pools", { metadata: { name }, spec: { ranges: splitList(ranges) } }),
  equivalent: ({ name, ranges }) =>
    cli("create", "address-pool", name, ...splitList(ranges).map((range) => ({ range }))),
};

/**
 * @param {string} kind
 * @param {string} label
 */
const createLink = (kind, label) => ({ label, href: createPage(kind), role: kinds[kind].writeRole });

/** @typedef {import("../steps.js").Step & { title: string, text: string, action: UI.Action }} Step */

/** @returns {Promise<Step[]>} */
async function loadSteps() {
  /** @param {UI.SummaryParams} params */
  const stepFor = async (params) => stepOf((await api.get(summaries(params))).items);
  const [host, pool, keys, vm] = await Promise.all([
    stepFor({ kind: "Host" }),
    stepFor({ kind: "AddressPool" }),
    ownSSHKeys(),
    stepFor({ kind: "VirtualMachine", labelSelector: `!${labels.tenant}` }),
  ]);
  return [
    { ...host, title: "Add a host", text: "A Linux machine with KVM that runs your VMs.", action: addHost },
    { ...pool, title: "Create an address pool", text: "Each VM gets one of its addresses.", action: addPool },
    {
      state: keys.length > 0 ? "done" : "todo",
      title: "Save your SSH key",
      text: "The VMs that you create then accept it. The shell in the browser needs none.",
      action: addSSHKey,
    },
    {
      ...vm,
      title: "Create a VM",
      text: "The server downloads Debian or Ubuntu for you.",
      action: createLink("VirtualMachine", "Create VM"),
    },
  ];
}

/** @param {{ step: Step, current: boolean }} props */
function StepItem({ step: { title, text, state, object, action }, current }) {
  let end = html`<span class="muted">Ask an administrator.</span>`;
  if (state === "done") end = html`<${Badge} health="healthy">Done<//>`;
  else if (object) end = html`<${Status} of=${object} />`;
  else if (can(action.role)) end = html`<${ActionButton} action=${{ ...action, primary: current }} />`;
  const cause = state === "waiting" && capitalize(object?.message);
  return html`<li aria-current=${current ? "step" : undefined}>
    <div>
      <h3>${title}</h3>
      <p class="muted">${cause || text}</p>
    </div>
    <span class="row">${object && html`<${ObjectLink} to=${object} />`}${end}</span>
  </li>`;
}

/** @param {{ steps: Step[] }} props */
function StepList({ steps }) {
  const last = steps[steps.length - 1];
  const vm = last.state === "done" && last.object;
  const current = vm ? undefined : steps.find((step) => step.state !== "done");
  return html`<ol class="checklist">
    ${steps.map((step) => html`<${StepItem} key=${step.title} step=${step} current=${step === current} />`)}
    <li aria-current=${vm ? "step" : undefined}>
      <div>
        <h3>Connect</h3>
        ${vm ? html`<${Connect} vm=${vm} />` : html`<p class="muted">Once the VM runs, open a shell here or in your terminal.</p>`}
      </div>
    </li>
  </ol>`;
}

const OtherWorkloads = () => html`
  <div class="first-steps">
    <div>
      <h3><${Icon} name="boxes" />Run Kubernetes</h3>
      <p class="muted">A tenant is a cluster, on new VMs or on machines that have booted Talos.</p>
      <div class="row">
        <${ActionButton} action=${createLink("Tenant", "Create tenant")} />
        <${ActionButton} action=${{ ...registerMachine, primary: false }} />
      </div>
    </div>
    <div>
      <h3><${Icon} name="workflow" />Run streams</h3>
      <p class="muted">Enroll a node, and run data pipelines or processes on it.</p>
      <div class="row">
        <${ActionButton} action=${{ ...addNode, primary: false }} />
        <${ActionButton} action=${createLink("Stream", "Create stream")} />
      </div>
    </div>
  </div>
`;

/** @param {Pick<API.SummaryList, "counts">} props */
export function FirstSteps({ counts }) {
  const [hidden, setHidden] = useState(() => Boolean(localStorage.getItem(hiddenKey)));
  const needed = needsFirstSteps({
    hosts: total(counts.Host),
    vms: total(counts.VirtualMachine),
    otherWorkloads: total(counts.Tenant) + total(counts.Stream),
  });
  const shown = needed && !hidden && can("edit");
  const query = useLoader(shown ? "first-steps" : null, loadSteps);
  if (!shown) return null;
  function hide() {
    localStorage.setItem(hiddenKey, "true");
    setHidden(true);
    document.querySelector("main")?.focus();
  }
  return html`<${Card} title="First steps" actions=${html`<button class="small" onClick=${hide}>Hide</button>`}>
    <${Loaded} query=${query}>${(steps) => html`<${StepList} steps=${steps} />`}<//>
    <${OtherWorkloads} />
  <//>`;
}
