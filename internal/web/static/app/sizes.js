// The fields that choose the size of a VM. The API counts in MiB and millicores, and people in GiB and CPUs.

/** @typedef {Pick<API.VirtualMachineSpec, "cpuMillicores" | "memoryMiB" | "diskMiB">} Size */

/**
 * A preset leaves the disk alone, because a disk that has grown cannot shrink.
 * @type {Record<string, { cpus: string, memory: string }>}
 */
const presets = {
  Tiny: { cpus: "1", memory: "1" },
  Small: { cpus: "2", memory: "2" },
  Medium: { cpus: "2", memory: "4" },
  Large: { cpus: "4", memory: "8" },
  "Extra large": { cpus: "8", memory: "16" },
};

const presetOptions = Object.fromEntries(
  Object.entries(presets).map(([name, { cpus, memory }]) => [name, `${name}: ${cpus} CPU, ${memory} GiB memory`]),
);

/**
 * Returns fields that show `size` until the user changes them.
 * @param {Size} [size]
 * @returns {UI.Field[]}
 */
export function sizeFields({ cpuMillicores = 0, memoryMiB = 0, diskMiB = 0 } = {}) {
  const shown = { cpus: cpuMillicores / 1000, memory: memoryMiB / 1024, disk: diskMiB / 1024 };
  /** @param {UI.Values} values */
  function presetOf(values) {
    const cpus = Number(values.cpus || shown.cpus);
    const memory = Number(values.memory || shown.memory);
    const match = Object.entries(presets).find(([, p]) => Number(p.cpus) === cpus && Number(p.memory) === memory);
    return match?.[0] ?? "";
  }
  /**
   * @param {keyof typeof shown} name
   * @param {string} label
   * @param {UI.FieldPath} path
   * @returns {UI.Field}
   */
  function field(name, label, path) {
    const text = String(shown[name] || "");
    const attributes = { min: 0.0005, step: "any" }; // less would round to zero
    return { name, label, path, type: "number", fallback: () => text, placeholder: text, attributes };
  }
  return [
    {
      name: "preset",
      label: "Size",
      fallback: presetOf,
      optionsFor: (values) => (presetOf(values) ? presetOptions : { "": "Custom", ...presetOptions }),
      adjust: ({ preset }) => ({ ...presets[preset], preset: undefined }),
    },
    field("disk", "Disk (GiB)", "spec.diskMiB"),
    field("cpus", "CPUs", "spec.cpuMillicores"),
    field("memory", "Memory (GiB)", "spec.memoryMiB"),
  ];
}

/**
 * Returns the parts of a size that the user has entered. The others are those of `base`.
 * @param {UI.Values} values
 * @param {Size} [base]
 */
export const sizeOf = (values, base = {}) => ({
  cpuMillicores: Math.round(Number(values.cpus) * 1000) || base.cpuMillicores,
  memoryMiB: Math.round(Number(values.memory) * 1024) || base.memoryMiB,
  diskMiB: Math.round(Number(values.disk) * 1024) || base.diskMiB,
});
