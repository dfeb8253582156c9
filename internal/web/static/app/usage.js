import { html, useState } from "../lib/core.js";
import { api, path, withQuery } from "./api.js";
import { Chart } from "./chart.js";
import { Field } from "./form.js";
import { bytes, number } from "./format.js";
import { delay, useStream } from "./live.js";
import { setFilters, useParams } from "./router.js";
import { pointsOf, seconds } from "./samples.js";
import { Notice } from "./ui.js";

const maxLiveSamples = 100;

/** @type {Record<string, number>} */
const periodSeconds = { "10m": 600, "1h": 3600, "24h": 86400 };
const periodField = {
  name: "period",
  label: "Usage period",
  options: { "10m": "Last 10 minutes", "1h": "Last hour", "24h": "Last day" },
};

/**
 * Graphs the usage of a VM or, without `vm`, of all VMs on a host.
 * @param {{ host: string, vm?: string }} props
 */
export function Usage({ host, vm }) {
  /** @type {UI.State<API.UsageHistory | undefined>} */
  const [history, setHistory] = useState();
  const [error, setError] = useState("");
  const [live, setLive] = useState(/** @type {API.UsageSample[]} */ ([]));
  useStream(
    async (signal) => {
      while (!signal.aborted) {
        try {
          const request = vm
            ? api.get(path("/virtual-machines/{name}/usage-history", vm))
            : api.get(path("/hosts/{name}/usage-history", host));
          setHistory(await request);
          setError("");
        } catch (error) {
          setError(error.message);
        }
        await delay(30_000, signal);
      }
    },
    [host, vm],
  );
  useStream(
    async (signal) => {
      while (!signal.aborted) {
        const region = await api.get(withQuery("/usage", { host })).catch(() => null);
        const measured = region?.hosts?.[0];
        const sample = vm ? measured?.virtualMachines?.[vm] : measured?.total;
        if (sample?.end) setLive((old) => [...old, sample].slice(-maxLiveSamples));
        await delay(2000, signal);
      }
    },
    [host, vm],
  );
  const params = useParams();
  const period = Object.hasOwn(periodSeconds, params.period) ? params.period : "1h";
  // The browser's clock may differ from the server's.
  const now = Math.max(history ? seconds(history.time) : 0, ...live.map((sample) => seconds(sample.end)));
  const since = now - periodSeconds[period];
  const points = pointsOf(history?.samples ?? [], live, since);
  if (points.length > 0) {
    // Extend the time axis to the whole period.
    if (points[0].time > since) points.unshift({ time: since });
    if (points[points.length - 1].time < now - 15) points.push({ time: now });
  }
  const times = points.map((point) => point.time);
  /** @param {(sample: API.UsageSample) => number | undefined} value */
  const valuesOf = (value) => points.map(({ sample }) => (sample && value(sample)) ?? null);
  /** @param {number} n */
  const perSecond = (n) => `${bytes(n)}/s`;
  return html`
    <div class="filters">
      <${Field} field=${periodField} value=${period} onChange=${(period) => setFilters({ period: String(period) })} />
      ${!vm && html`<span class="muted">The sum of the host's virtual machines.</span>`}
    </div>
    ${error && html`<${Notice}>The usage history could not be loaded: ${error}<//>`}
    <div class="grid">
      <${Chart}
        title="CPU"
        times=${times}
        format=${number}
        series=${[["CPUs in use", "blue", valuesOf((s) => s.cpuMillicores / 1000)]]}
      />
      <${Chart}
        title="Memory"
        times=${times}
        binary
        format=${bytes}
        series=${[["On the host, with QEMU", "blue", valuesOf((s) => s.memoryBytes)]]}
      />
      <${Chart}
        title="Disk"
        times=${times}
        binary
        format=${perSecond}
        series=${[
          ["Read", "blue", valuesOf((s) => s.disk?.in)],
          ["Written", "green", valuesOf((s) => s.disk?.out)],
        ]}
      />
      <${Chart}
        title="Network"
        times=${times}
        binary
        format=${perSecond}
        series=${[
          ["Received", "blue", valuesOf((s) => s.network?.in)],
          ["Sent", "green", valuesOf((s) => s.network?.out)],
        ]}
      />
    </div>
  `;
}
