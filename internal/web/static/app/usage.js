import { html, useRef, useState } from "../lib/core.js";
import { api, path } from "./api.js";
import { Chart } from "./chart.js";
import { bytes, number, sum } from "./format.js";
import { delay, useStream } from "./live.js";

/** @typedef {Map<string, API.Usage & { time: number }>} Samples */
/** @typedef {Record<"time" | "cpu" | "memory" | "read" | "written" | "received" | "sent", number>} Point */

const maxPoints = 150;

/**
 * Graphs the combined usage of running VMs. The server keeps no history, so it starts empty.
 * @param {{ vms: string[] }} props
 */
export function Usage({ vms }) {
  const [points, setPoints] = useState(/** @type {Point[]} */ ([]));
  const names = useRef(vms);
  names.current = vms;
  useStream(async (signal) => {
    /** @type {Samples} */
    let previous = new Map();
    while (!signal.aborted) {
      /** @type {Samples} */
      const samples = new Map();
      for (const vm of names.current) {
        const usage = signal.aborted
          ? null
          : await api.get(path("/virtual-machines/{name}/usage", vm)).catch(() => null);
        if (usage) samples.set(vm, { ...usage, time: Date.now() / 1000 });
      }
      const pairs = [...samples].flatMap(([vm, after]) => {
        const before = previous.get(vm);
        return before ? [{ before, after }] : [];
      });
      /** @param {(usage: API.Usage) => number | undefined} counter */
      const rate = (counter) =>
        sum(pairs, ({ before, after }) => {
          const from = counter(before);
          const to = counter(after);
          if (from === undefined || to === undefined) return 0;
          // A counter returns to zero when its VM starts or moves.
          return Math.max(0, to - from) / (after.time - before.time);
        });
      const point = {
        time: Date.now() / 1000,
        cpu: rate((u) => u.cpu_seconds),
        memory: sum([...samples.values()], (u) => u.memory_bytes),
        read: rate((u) => u.disk?.read_bytes),
        written: rate((u) => u.disk?.write_bytes),
        received: rate((u) => u.network?.received_bytes),
        sent: rate((u) => u.network?.sent_bytes),
      };
      if (pairs.length > 0) setPoints((old) => [...old, point].slice(-maxPoints));
      previous = samples;
      await delay(Math.max(2000, 200 * samples.size), signal);
    }
  }, []);
  /** @param {keyof Point} name */
  const valuesOf = (name) => points.map((point) => point[name]);
  /** @param {number} n */
  const perSecond = (n) => `${bytes(n)}/s`;
  return html`
    <div class="grid">
      <${Chart}
        title="CPU"
        times=${valuesOf("time")}
        format=${number}
        series=${[["CPUs in use", "blue", valuesOf("cpu")]]}
      />
      <${Chart}
        title="Memory"
        times=${valuesOf("time")}
        binary
        format=${bytes}
        series=${[["On the host, with QEMU", "blue", valuesOf("memory")]]}
      />
      <${Chart}
        title="Disk"
        times=${valuesOf("time")}
        binary
        format=${perSecond}
        series=${[
          ["Read", "blue", valuesOf("read")],
          ["Written", "green", valuesOf("written")],
        ]}
      />
      <${Chart}
        title="Network"
        times=${valuesOf("time")}
        binary
        format=${perSecond}
        series=${[
          ["Received", "blue", valuesOf("received")],
          ["Sent", "green", valuesOf("sent")],
        ]}
      />
    </div>
  `;
}
