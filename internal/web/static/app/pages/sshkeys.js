import { nameField } from "../actions.js";
import { api, listAll } from "../api.js";
import { cli } from "../format.js";
import { conditionOf } from "../kinds.js";
import { session } from "../store.js";

/** Returns the saved keys that the user's new VMs get. */
export async function ownSSHKeys() {
  const keys = await listAll("/ssh-keys");
  return keys.filter((key) => key.spec.user === session.get()?.user && conditionOf(key, "Ready")?.status === "True");
}

/** @param {string} text */
export const keyLines = (text) =>
  text
    .split("\n")
    .map((line) => line.trim())
    .filter(Boolean);

/** @type {UI.DialogAction} */
export const addSSHKey = {
  label: "Add SSH key",
  primary: true,
  intro: "The VMs that you create from now on accept this key.",
  fields: [
    { ...nameField, placeholder: "ada-laptop" },
    {
      name: "key",
      label: "Public key",
      type: "textarea",
      path: "spec.publicKeys",
      required: true,
      help: "The content of a file such as ~/.ssh/id_ed25519.pub.",
    },
  ],
  async submit({ name, key }) {
    await api.post("/ssh-keys", { metadata: { name }, spec: { publicKeys: keyLines(key) } });
  },
  equivalent: ({ name }) => cli("create", "ssh-key", name || "NAME", { file: "FILE" }),
};
