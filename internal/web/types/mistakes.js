// Tests the type check itself: tsc fails if it no longer reports one of these mistakes. This file never runs.
import { create, patchSpec } from "../static/app/actions.js";
import { api, listAll, path } from "../static/app/api.js";
import { useQuery } from "../static/app/live.js";
import { Loaded, Pager } from "../static/app/ui.js";
import { html } from "../static/lib/core.js";

const host = await api.get(path("/hosts/{name}", "a"));
const invalid = { metadata: {}, spec: { kubernetesVersion: "1.35.0", unknown: true } };

// @ts-expect-error: unknown route
api.get("/unknown");
// @ts-expect-error: unsupported method
api.delete("/hosts");
// @ts-expect-error: unknown query parameter
listAll("/summaries", { unknown: "Host" });
// @ts-expect-error: unknown field of a response
console.log(host.spec.unknown);
// @ts-expect-error: unknown field of a request
api.post("/tenants", invalid);
// @ts-expect-error: unknown field of a new object
create("Tenant", invalid);
// @ts-expect-error: unknown field of a patch
patchSpec({ kind: "Host", name: "a" }, host, () => ({ unschedulable: true, unknown: true }));
// @ts-expect-error: unknown field of a response, inside a template
html`<${Loaded} query=${useQuery("/status")}>${(status) => status.unknown}<//>`;
// @ts-expect-error: property of the wrong type
html`<${Pager} page="1" size=${1} total=${1} />`;
