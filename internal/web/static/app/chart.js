import { html, useEffect, useState } from "../lib/core.js";
import { useTask } from "./live.js";
import { Card, useElement } from "./ui.js";

/** @import uPlot from "uplot" */

// These have enough contrast in both color schemes.
const colors = { blue: "#4c7cf0", green: "#2a9d74", red: "#e5534b", axis: "#808895", grid: "#80889526" };

const minSpanSeconds = 120;
const headroom = 1.15; // the y axis ends 15% above the highest value
const fillAlpha = "14"; // 8% opacity, as the last two digits of a hex color

/**
 * Returns the range of the time axis, which covers at least `minSpanSeconds`.
 * @param {uPlot} plot
 * @returns {uPlot.Range.MinMax}
 */
function timeRange({ data: [times] }) {
  if (times.length === 0) return [null, null];
  const last = times[times.length - 1];
  return [Math.min(times[0], last - minSpanSeconds), last];
}

/**
 * Returns a function that formats a series' value under the cursor, or else its latest value.
 * @param {(value: number) => string} format
 * @returns {uPlot.Series.Value}
 */
const legend = (format) => (plot, hovered, seriesIndex, index) => {
  const values = plot.data[seriesIndex];
  const value = typeof index === "number" ? hovered : values[values.length - 1];
  return typeof value === "number" ? format(value) : "";
};

/**
 * A line chart. `times` are in seconds. With `binary`, the distance between ticks is a power of two.
 * @param {object} props
 * @param {string} props.title
 * @param {number[]} props.times
 * @param {[name: string, color: keyof typeof colors, values: (number | null)[]][]} props.series A null is a gap.
 * @param {(value: number) => string} props.format
 * @param {boolean} [props.binary]
 */
export function Chart({ title, times, series, format, binary }) {
  const parent = useElement();
  /** @type {UI.State<uPlot | undefined>} */
  const [plot, setPlot] = useState();
  useTask(async (signal) => {
    const { uPlot } = await import("../lib/chart.js");
    if (signal.aborted) return;
    const size = () => ({ width: parent.current.clientWidth, height: 170 });
    const axis = {
      stroke: colors.axis,
      grid: { stroke: colors.grid, width: 1 },
      ticks: { show: false },
      font: "11px system-ui",
    };
    /** @param {number} seconds */
    const clock = (seconds) => new Date(seconds * 1000).toLocaleTimeString(undefined, { hourCycle: "h23" });
    const incrs = binary ? Array.from({ length: 50 }, (_, i) => 2 ** i) : undefined;
    const minSpanY = binary ? 1024 : 1;
    /** @type {uPlot.Options} */
    const options = {
      ...size(),
      cursor: { y: false, drag: { x: false } },
      scales: {
        x: { range: timeRange },
        y: { range: (_, min, max) => [0, Math.max(max * headroom, minSpanY)] },
      },
      axes: [
        { ...axis, space: 80, size: 28, values: (_, ticks) => ticks.map(clock) },
        { ...axis, size: 70, incrs, values: (_, ticks) => ticks.map(format) },
      ],
      series: [
        { label: "Time", value: legend(clock) },
        ...series.map(([label, color]) => ({
          label,
          stroke: colors[color],
          fill: `${colors[color]}${fillAlpha}`,
          width: 1.5,
          points: { size: 4 },
          value: legend(format),
        })),
      ],
    };
    /** @type {uPlot.AlignedData} */
    const noData = [[], ...series.map(() => [])];
    const chart = new uPlot(options, noData, parent.current);
    const observer = new ResizeObserver(() => {
      if (parent.current) chart.setSize(size());
    });
    observer.observe(parent.current);
    signal.addEventListener("abort", () => {
      observer.disconnect();
      chart.destroy();
    });
    setPlot(chart);
  }, []);
  useEffect(() => plot?.setData([times, ...series.map(([, , values]) => values)]));
  return html`<${Card} title=${title}
    ><div class="chart">
      <div ref=${parent}></div>
      ${times.length === 0 && html`<p class="muted">Waiting for samples…</p>`}
    </div><//
  >`;
}
