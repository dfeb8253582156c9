import { html } from "../../lib/core.js";
import { create, labelsField, metadataOf, nameField } from "../actions.js";
import { api, path } from "../api.js";
import { PageForm } from "../form.js";
import { cli } from "../format.js";
import { objectPath } from "../kinds.js";
import { Card, Facts, time } from "../ui.js";

/** @type {UI.Field} */
const urlField = {
  name: "url",
  label: "URL",
  path: "spec.url",
  type: "password",
  required: true,
  attributes: { autocomplete: "off" },
  help:
    "Such as smtp://USER:PASSWORD@HOST:587/?from=ADDRESS&to=ADDRESS, ntfy://ntfy.sh/TOPIC, or the https URL of a " +
    "webhook. Chat services use the format of shoutrrr. The URL is stored encrypted, and is not shown again.",
};

/** @type {UI.Form} */
const channelForm = {
  fields: [nameField, labelsField, urlField],
  submit: (values) => create("NotificationChannel", { metadata: metadataOf(values), spec: { url: values.url } }),
  submitLabel: "Create notification channel",
  equivalent: ({ name, labels }) =>
    cli("create", "notification-channel", name || "NAME", { labels, "url-file": "FILE" }),
};

/** @param {UI.TabProps<"NotificationChannel">} props */
function ChannelOverview({ object: { status } }) {
  const facts = {
    Service: status.service,
    "Waiting messages": String(status.pending ?? 0),
    "Last delivery": status.lastDeliveredAt ? time(status.lastDeliveredAt) : "Never",
  };
  return html`<${Card} title="Notification channel"><${Facts} of=${facts} /><//>`;
}

/** @type {UI.Views} */
export const notificationViews = {
  NotificationChannel: {
    New: () => html`<${PageForm} ...${channelForm} />`,
    Overview: ChannelOverview,
    actions: (target) => [
      {
        label: "Send test message",
        role: "admin",
        primary: true,
        run: () => api.post(path("/notification-channels/{name}/test", target.name)),
        done: "The test message was delivered.",
      },
      {
        label: "Replace URL",
        role: "admin",
        visible: true,
        intro: "Waiting messages go to the new URL.",
        fields: [urlField],
        async submit({ url }) {
          await api.patch(objectPath(target), { spec: { url } });
        },
        equivalent: () => cli("set", "notification-channel", target.name, { "url-file": "FILE" }),
      },
    ],
  },
};
