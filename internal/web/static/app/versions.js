// The fields that choose the Talos and Kubernetes versions of a tenant.

/** @param {string} version */
const minorOf = (version) => version.match(/^\d+\.\d+\./)?.[0];

/**
 * Returns the Kubernetes versions for a Talos version, or all of them if its minor version is not listed.
 * @param {API.VersionChoice[]} choices
 * @param {string} talosVersion
 */
function kubernetesVersions(choices, talosVersion) {
  const matching = choices.filter((choice) => minorOf(choice.talosVersion) === minorOf(talosVersion));
  return (matching.length > 0 ? matching : choices).flatMap((choice) => choice.kubernetesVersions ?? []);
}

/**
 * @param {API.VersionChoice[]} choices
 * @param {{ talosVersion?: string, kubernetesVersion: string }} initial
 * @param {string} note Marks the initial versions in the lists.
 * @returns {UI.Field[]}
 */
export function versionFields(choices, initial, note) {
  /**
   * @param {string[]} versions
   * @param {string} [marked]
   */
  const options = (versions, marked) =>
    Object.fromEntries(versions.map((v) => [v, v === marked ? `${v} (${note})` : v]));
  const talosVersions = choices.map((choice) => choice.talosVersion);
  return [
    {
      name: "talosVersion",
      label: "Talos version",
      path: "spec.talosVersion",
      value: initial.talosVersion,
      required: true,
      options: options(talosVersions, initial.talosVersion),
      other: "Other Talos version",
      adjust({ talosVersion, kubernetesVersion }) {
        const compatible = kubernetesVersions(choices, talosVersion).map(minorOf).includes(minorOf(kubernetesVersion));
        return { kubernetesVersion: compatible ? kubernetesVersion : "" };
      },
    },
    {
      name: "kubernetesVersion",
      label: "Kubernetes version",
      path: "spec.kubernetesVersion",
      value: initial.kubernetesVersion,
      required: true,
      optionsFor: (values) => options(kubernetesVersions(choices, values.talosVersion), initial.kubernetesVersion),
      other: "Other Kubernetes version",
      help: "For another patch release, choose Other.",
    },
  ];
}
