import { html } from "../../lib/core.js";
import { create, labelsField, metadataOf, nameField } from "../actions.js";
import { PageForm } from "../form.js";
import { toYAML } from "../format.js";
import { Card, Facts, link, Table } from "../ui.js";

/** @param {API.LoadBalancerPort} port */
function describeCheck({ protocol, port, targetPort, healthCheck }) {
  if (protocol === "udp" && !healthCheck?.port) return "Only that the VM responds";
  const checked = healthCheck?.port ?? targetPort ?? port;
  return healthCheck?.path ? `GET ${healthCheck.path} on port ${checked}` : `Connect to port ${checked}`;
}

/** @type {UI.Columns<API.LoadBalancerPort>} */
const portColumns = [
  ["Port", (p) => `${p.port}/${p.protocol ?? "tcp"}`],
  ["Target port", (p) => p.targetPort ?? p.port],
  ["Health check", describeCheck],
];

/** @type {UI.Columns<API.LoadBalancerBackend>} */
const backendColumns = [
  ["Virtual machine", (backend) => link("VirtualMachine", backend.virtualMachine)],
  ["Mesh address", (backend) => backend.meshIPv4],
  ["Health", (backend) => (backend.healthy ? "Healthy" : (backend.message ?? "Unknown"))],
];

/** @param {UI.TabProps<"LoadBalancer">} props */
function Overview({ object: { spec, status } }) {
  const standby = (status.instances ?? []).filter(({ host }) => host !== status.host);
  const links = standby.map(({ host }) => link("Host", host));
  const facts = {
    Address: spec.address,
    Selector: spec.selector,
    "Routed network": spec.network,
    "Allowed clients": spec.allowedSources?.join(", ") ?? "All",
    Host: status.host ? link("Host", status.host) : "None",
    "Standby hosts": links.length > 0 ? html`<div class="row">${links}</div>` : "None",
  };
  return html`
    <${Card} title="Load balancer"><${Facts} of=${facts} /><//>
    <${Card} title="Ports"><${Table} columns=${portColumns} rows=${spec.ports ?? []} /><//>
    <${Card} title="Virtual machines">
      <${Table} columns=${backendColumns} rows=${status.backends ?? []} empty="No running VM matches the selector." />
    <//>
  `;
}

/** @param {UI.Values} values */
const portOf = (values) => ({
  protocol: /** @type {API.LoadBalancerPort["protocol"]} */ (values.protocol),
  port: Number(values.port),
  targetPort: Number(values.targetPort) || undefined,
  healthCheck: { port: Number(values.checkPort) || undefined, path: values.checkPath || undefined },
});

/** @param {UI.Values} values */
const manifest = (values) => ({
  kind: "LoadBalancer",
  metadata: metadataOf(values),
  spec: {
    selector: values.selector,
    network: values.network || undefined,
    addressPool: values.pool || undefined,
    ports: [portOf(values)],
  },
});

/** @type {Pick<UI.Field, "type" | "attributes">} */
const portInput = { type: "number", attributes: { min: 1, max: 65535 } };

/** @type {UI.Form} */
const form = {
  intro: "An address on the LAN that forwards connections to healthy VMs. To add more ports, edit it afterward.",
  fields: [
    nameField,
    labelsField,
    { name: "selector", label: "VM selector", path: "spec.selector", required: true, placeholder: "app=web" },
    { name: "network", label: "Routed network", path: "spec.network", placeholder: "default" },
    { name: "pool", label: "Address pool", kind: "AddressPool", path: "spec.addressPool" },
    { name: "protocol", label: "Protocol", options: { tcp: "TCP", udp: "UDP" } },
    { name: "port", label: "Port", path: "spec.ports[0].port", required: true, ...portInput },
    { name: "targetPort", label: "Target port", placeholder: "The same", ...portInput },
    {
      name: "checkPort",
      label: "Health check port",
      path: "spec.ports[0].healthCheck.port",
      help: "A TCP port. By default, TCP checks the target port, and UDP only that the VM responds.",
      ...portInput,
    },
    {
      name: "checkPath",
      label: "Health check path",
      path: "spec.ports[0].healthCheck.path",
      help: "If set, a healthy VM must answer an HTTP GET of it.",
    },
  ],
  submit: (values) => create("LoadBalancer", manifest(values)),
  submitLabel: "Create load balancer",
  equivalent: (values) => toYAML(manifest(values)),
};

/** @type {UI.Views} */
export const loadBalancerViews = {
  LoadBalancer: { New: () => html`<${PageForm} ...${form} />`, manifest, Overview },
};
