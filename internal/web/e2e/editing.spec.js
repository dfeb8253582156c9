// Input is never lost, and neither is someone else's change.
import { expect, test } from "./fixtures.js";

// Files with the same flags share a sandbox, and general.spec.js needs an empty one.
test.use({ flags: "--machines 1" });

const pool = (name, range) => `kind: AddressPool\nmetadata:\n  name: ${name}\nspec:\n  ranges:\n    - ${range}\n`;
const pipeline = (n) => `input:\n  generate: {interval: 1s, mapping: root = ${n}}\noutput:\n  drop: {}\n`;

test("a dialog keeps a concurrent change, and shows one that conflicts", async ({ page, ui, sandbox }) => {
  const spec = (field) => sandbox.cli(`get tenant shared -o jsonpath={.spec.${field}}`);
  const patch = (spec) => sandbox.cli(`patch tenant shared -p ${JSON.stringify({ spec })}`);
  await sandbox.cli(
    "apply -f -",
    "kind: Tenant\nmetadata: {name: shared}\nspec: {kubernetesVersion: 1.34.1, talosVersion: 1.12.1}",
  );
  await ui.logIn("/ui/tenants/shared");
  await ui.open("Upgrade", { "Kubernetes version": "1.34.2" });
  await patch({ talosVersion: "1.12.2" });
  await ui.click("Upgrade");
  await expect(ui.main).toContainText("Kubernetes 1.34.2");
  expect(await spec("talosVersion")).toBe("1.12.2");

  await ui.open("Upgrade", { "Kubernetes version": "1.34.4" });
  await patch({ kubernetesVersion: "1.34.3" });
  await ui.click("Upgrade");
  await expect(ui.dialog.locator(".added")).toContainText("1.34.3");
  expect(await spec("kubernetesVersion")).toBe("1.34.3");
  await ui.review("dialog-conflict");
  // The original value is now a change too.
  await ui.fill({ "Kubernetes version": "1.34.2" });
  await ui.click("Upgrade");
  await expect.poll(() => spec("kubernetesVersion")).toBe("1.34.2");
  await expect(ui.dialog).toBeHidden();
  await expect(ui.main).toContainText("Kubernetes 1.34.2");
  await ui.act("Upgrade", { "Kubernetes version": "1.34.4" });
  await expect(ui.main).toContainText("Kubernetes 1.34.4");

  await ui.main.getByLabel("More actions").press("ArrowUp");
  await page.keyboard.press("ArrowUp");
  await page.keyboard.press("Enter");
  await expect(ui.dialog.getByRole("heading")).toHaveText("Pause");
  await page.keyboard.press("Escape");
  await expect(ui.main.getByLabel("More actions")).toBeFocused();
  await ui.actInShell("Pause");
  expect(await spec("paused")).toBe("true");

  await ui.act("Set limits", { "Storage limit (GiB)": "1.5", "Volume limit": "0" });
  await expect.poll(() => spec("limits.storageMiB")).toBe("1536");
  expect(await spec("limits.volumes")).toBe("0");
});

test("a form's input survives navigation, and carries over to YAML @soak", async ({ page, ui }) => {
  await ui.logIn("/ui/new/tenants");
  await ui.fill({ Name: "drafted" });
  const navigation = page.getByRole("navigation", { name: "Main" });
  await navigation.getByRole("link", { name: "Hosts" }).click();
  await navigation.getByRole("link", { name: "Create tenant" }).click();
  await expect(page.getByLabel("Name", { exact: true })).toHaveValue("drafted");
  await ui.review("draft");
  await page.getByRole("link", { name: "Write YAML" }).click();
  await expect(page.getByRole("textbox", { name: "YAML" })).toContainText("name: drafted");
  await ui.click("Create");
  await expect(page.getByRole("heading", { level: 1 })).toHaveText("drafted");
  await expect(navigation).not.toContainText("Unsaved");

  await page.goto("/ui/new/users?yaml=");
  await ui.fill({ Password: "not for the next user" });
  await ui.click("Log out");
  await expect(ui.dialog).toContainText("unsaved changes will be lost");
  await ui.click("Log out");
  await expect(page.getByRole("heading", { name: "Log in" })).toBeVisible();
});

test("an editor's text survives a slow save and the deletion of its object @soak", async ({ page, ui, sandbox }) => {
  ui.expectedErrors.push(/status of 404.*address-pools\/slow/);
  await sandbox.cli("apply -f -", pool("slow", "192.0.2.0/28"));
  await ui.logIn("/ui/address-pools/slow?tab=yaml");
  for (const [text, problem] of [
    [`${pool("slow", "x")}---\nkind: Host`, /Line 7\s*Only one object/],
    [pool("slow", "9007199254740993"), /Line 6.*exactly/],
    [pool("slow", "&a [*a]"), /Line 6.*alias/],
  ]) {
    await ui.fill({ YAML: text });
    await expect(page.getByRole("list", { name: "Problems" })).toContainText(problem);
  }

  await page.route("**/api/v1/address-pools/slow", async (route) => {
    if (route.request().method() === "PUT") await ui.fill({ YAML: pool("slow", "192.0.2.0/26") });
    await route.continue();
  });
  await ui.fill({ YAML: pool("slow", "192.0.2.0/27") });
  await ui.click("Save");
  await expect(ui.card("Your changes").locator(".removed").first()).toContainText("/27");
  await expect(ui.card("Your changes").locator(".added")).toContainText("/26");
  await expect(page.getByRole("button", { name: "Save" })).toBeEnabled();

  await ui.tab("Overview");
  expect(await page.evaluate(() => dispatchEvent(new Event("beforeunload", { cancelable: true })))).toBe(false);
  await sandbox.cli("delete address-pool slow");
  await expect(ui.card("Your unsaved text")).toContainText("192.0.2.0/26");
  await ui.click("Discard changes");
  await expect(page.getByText("Unsaved changes")).toBeHidden();
});

test("a stream's dialogs follow its changes @soak", async ({ page, ui, sandbox }) => {
  await sandbox.cli("run stream local/busy -f -", pipeline(1));
  await sandbox.cli("run stream local/busy -f -", pipeline(2));
  await ui.logIn("/ui/streams/local/busy?tab=versions&from=&to=");
  const deploy = await ui.main.getByRole("button", { name: /^Deploy/ }).textContent();
  await ui.open(deploy);
  await expect(ui.dialog.locator(".added")).toContainText("root = 1");
  await sandbox.cli("run stream local/busy -f -", pipeline(3));
  await ui.click(deploy);
  await expect(ui.dialog).toContainText("someone else");
  await ui.click(deploy);
  await expect(ui.dialog).toBeHidden();
  await ui.tab("Configuration");
  await expect(page.getByRole("textbox", { name: "Configuration" })).toContainText("root = 1");

  await ui.actInShell("Stop");
  const starts = [];
  page.on("request", (request) => {
    if (request.url().endsWith("/start")) starts.push(request);
  });
  await page.getByRole("button", { name: "Start", exact: true }).dblclick();
  await ui.expectStatus("In sync");
  expect(starts).toHaveLength(1);
});

test("a node is configured, and returned to an earlier configuration", async ({ page, ui, sandbox }) => {
  await ui.logIn("/ui/nodes/local?tab=config");
  await ui.open("Edit labels", { Labels: "rack=mine" });
  await sandbox.cli("label node local rack=theirs");
  await ui.click("Edit labels");
  await expect(ui.dialog.locator(".added")).toContainText("rack: theirs");
  await ui.click("Cancel");

  for (const site of ["berlin", "paris"]) {
    await ui.fill({ Configuration: `variables:\n  SITE: ${site}\n` });
    await ui.click("Deploy");
    await expect(ui.card("Your changes")).toBeHidden();
    await page.reload();
    await expect(page.getByRole("textbox", { name: "Configuration" })).toContainText(site);
  }
  await page.goto("/ui/streams/local/__configuration__?tab=versions");
  const deploy = await ui.main.getByRole("button", { name: /^Deploy/ }).textContent();
  await ui.act(deploy);
  await expect(ui.dialog).toBeHidden();
  const { desired } = await (await page.request.get("/api/v1/nodes/local/streams/__configuration__")).json();
  expect(`Deploy ${desired.config_version}`).toBe(deploy);
});

test("a paused rollout stays paused, and a failed one returns to its last version", async ({ page, ui, sandbox }) => {
  const rollout = { kind: "Rollout", metadata: { name: "waves" }, spec: { soakSeconds: 0, config: pipeline(1) } };
  await sandbox.cli("apply -f -", JSON.stringify(rollout));
  await ui.logIn("/ui/rollouts/waves?tab=config");
  await ui.expectStatus("Completed");
  await ui.actInShell("Pause");
  await ui.expectStatus("Paused");
  await ui.fill({ Configuration: pipeline('"${UNDEFINED}"') });
  await ui.click("Save");
  await expect(page.getByText("rolled out when you resume")).toBeVisible();
  await ui.act("Resume");
  await ui.expectStatus("Rolled back");
  await ui.tab("Overview");
  await expect(ui.card("Progress").locator(".failing")).toHaveText("Canary: 1 node");
  await ui.review("rollout-failed");
  await ui.act(await ui.main.getByRole("button", { name: /^Return to/ }).textContent());
  await ui.expectStatus("Completed");
});

test("more windows than connections stay live, and follow a change of role @soak", async ({ page, ui, sandbox }) => {
  await sandbox.cli("create user grace --role edit --password-stdin", "a long password");
  await ui.logIn("/ui/account", "grace", "a long password");
  await expect(ui.card("Profile")).toContainText("edit");
  const others = [];
  for (let i = 0; i < 7; i++) {
    others.push(await page.context().newPage());
    await others[i].goto("/ui/address-pools?q=everywhere");
    await expect(others[i].getByText("Nothing matches")).toBeVisible();
  }
  await sandbox.cli("set role user/grace view");
  await expect(ui.card("Profile")).toContainText("view");

  // Another window takes over the stream of the first one.
  await page.close();
  await sandbox.cli("apply -f -", pool("everywhere", "203.0.113.9"));
  for (const other of others) await expect(other.getByRole("link", { name: "everywhere" })).toBeVisible();
});

test("a restored server shows what differs, and accepts or enforces it", async ({ page, ui, sandbox }) => {
  const run = (stream, n) => sandbox.cli(`run stream local/${stream} -f - --wait`, pipeline(n));
  const backup = `${sandbox.dir}/backup`;
  await run("kept", 70);
  await sandbox.cli(`backup ${backup} --data ${sandbox.dir}/data`);
  await run("kept", 71);
  await run("adopted", 72);
  await run("unwanted", 73);
  await sandbox.stop("SIGTERM");
  await sandbox.cli(`restore ${backup} --data ${sandbox.dir}/restored`);
  await sandbox.shell(`cd ${sandbox.dir} && rm -f data/freehold.db* && mv restored/freehold.db data`);
  await sandbox.start();

  ui.expectedErrors.push(/status of 404.*\/differences\//);
  await ui.logIn("/");
  await expect(ui.main).toContainText("leaves 3 objects alone");
  await ui.main.getByRole("link", { name: "Review", exact: true }).click();
  await ui.main.getByRole("link", { name: "stream-local:unwanted" }).click();
  await expect(ui.card("Enforce the database")).toContainText("Deletes stream unwanted");
  await ui.review("difference");
  await ui.act("Enforce", { "Type enforce to confirm": "enforce" });
  await expect(page).toHaveURL(/differences$/);
  await expect(ui.main).not.toContainText("unwanted");
  await ui.open("Accept all");
  await ui.click("Accept");
  await expect(ui.main).toContainText("There are no differences");

  await sandbox.cli("wait stream/local/kept stream/local/adopted");
  await sandbox.cli("wait stream/local/unwanted --for=delete");
  const version = await sandbox.cli("get stream local/kept -o jsonpath={.status.desiredConfigVersion}");
  expect(await sandbox.cli(`export config-version ${version}`)).toContain("root = 71");
});
