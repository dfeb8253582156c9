import { once } from "node:events";
import http from "node:http";
import { json } from "node:stream/consumers";
import { expect, test } from "./fixtures.js";

test.use({ flags: "--machines 0" });

test("an empty installation shows the first steps", async ({ page, ui }) => {
  await ui.tour("anonymous", ["/", "/docs?q=host-tokens"]);
  await page.getByText("Create host token").click();
  await expect(ui.main).toContainText("Requires the admin role");
  await ui.review("anonymous-docs-operation");

  await ui.logIn();
  await expect(ui.card("First steps").getByRole("button", { name: "Register machine" })).toBeVisible();
  await ui.tour("empty", [
    "/",
    "/ui/topology",
    "/ui/tenants",
    "/ui/hosts",
    "/ui/streams",
    "/ui/new/tenants",
    "/ui/resources",
    "/ui/status",
    "/ui/tenants/none",
  ]);
  await page.goto("/ui/resources");
  await expect(ui.main.getByRole("link", { name: "Tenants" })).toBeVisible();
  for (const href of await ui.main.getByRole("link").evaluateAll((links) => links.map((link) => link.href))) {
    await page.goto(href);
    await expect(ui.main.locator(".card").first()).toBeVisible();
  }
});

test("a kind without a view is created, edited and deleted as YAML", async ({ page, ui, sandbox }) => {
  ui.expectedErrors.push(/status of 400.*address-pools/);
  const manifest = (range) => `kind: AddressPool\nmetadata:\n  name: lan\nspec:\n  ranges:\n    - ${range}\n`;
  await ui.logIn("/ui/new/address-pools");
  await ui.fill({ YAML: manifest("nonsense") });
  await ui.click("Create");
  await expect(page.getByRole("list", { name: "Problems" })).toContainText(/Line 6\s*spec.ranges\[0\]/);
  await ui.fill({ YAML: manifest("192.0.2.0/28") });
  await ui.click("Create");
  await expect(ui.card("Desired")).toContainText("192.0.2.0/28");

  await ui.tab("YAML");
  await ui.fill({ YAML: manifest("192.0.2.0/27") });
  await sandbox.cli("label address-pool lan owner=grace");
  await expect(ui.main.locator(".notice .added").last()).toContainText("owner: grace");
  await expect(page.getByRole("button", { name: "Save" })).toBeDisabled();
  await expect(page.getByRole("textbox", { name: "YAML" })).toBeFocused();
  await ui.review("conflict");
  await ui.tab("Overview");
  await ui.tab("YAML");
  await ui.click("Continue with my text");
  await ui.click("Save");
  await expect(page.getByText("Saved lan.")).toBeVisible();
  expect(await sandbox.cli("get address-pool lan -o jsonpath={.spec.ranges[0]}")).toBe("192.0.2.0/27");

  await ui.tab("Events");
  await expect(ui.card("Recent events")).toContainText('spec.ranges set to ["192.0.2.0/27"]');
  await expect(ui.card("Requests")).toContainText("update-address-pool");
  await ui.review("events");
  await ui.act("Delete");
  await expect(ui.main).toContainText("There are no address pools yet");
});

test("filters and pages are in the URL, and search works by keyboard", async ({ page, ui, sandbox }) => {
  const pool = (i) => `kind: AddressPool\nmetadata: {name: pool-${100 + i}}\nspec: {ranges: [198.51.100.${i + 1}]}\n`;
  await sandbox.cli("apply -f -", Array.from({ length: 60 }, (_, i) => pool(i)).join("---\n"));
  await ui.logIn("/ui/address-pools");
  await page.getByRole("link", { name: "Next" }).click();
  await page.reload();
  await expect(ui.main.locator("tbody tr")).toHaveCount(10);
  await page.getByLabel("Filter", { exact: true }).pressSequentially("pool-12");
  await expect(page).toHaveURL(/\?q=pool-12$/);
  await sandbox.cli("delete address-pool pool-120");
  await expect(ui.main.locator("tbody tr")).toHaveCount(9);
  await expect(page.getByLabel("Filter", { exact: true })).toBeFocused();

  await page.keyboard.press("Control+k");
  await page.keyboard.type("pool-159");
  await expect(page.getByRole("listbox").getByRole("option")).toHaveText([/pool-159/]);
  await page.keyboard.press("ArrowDown");
  await page.keyboard.press("Enter");
  await expect(page.getByRole("heading", { level: 1 })).toHaveText("pool-159");
});

test("a lint error is fixed, and the stream runs", async ({ page, ui }) => {
  const config = (field, text) =>
    `input:\n  generate:\n    ${field}: 100ms\n    mapping: root = "${text}"\noutput:\n  stdout: {}\n`;
  await ui.logIn("/ui/new/streams");
  await ui.fill({ Name: "hello", Node: "local", Configuration: config("intervall", "first") });
  const problems = page.getByRole("list", { name: "Problems" });
  await expect(problems).toContainText(/Line 3.*intervall/);
  await expect(page.locator(".cm-line", { has: page.locator(".cm-lintRange-error") })).toContainText("intervall");
  await ui.review("stream-lint");
  await ui.fill({ Configuration: config("interval", "first") });
  await expect(problems).toBeHidden();
  await ui.click("Create stream");
  await expect(ui.card("Convergence")).toContainText("In sync");
  await ui.tab("Logs");
  await expect(page.getByRole("log")).toContainText("first");

  await ui.tab("Configuration");
  await ui.fill({ Configuration: config("interval", "second") });
  await ui.click("Deploy");
  await ui.tab("Versions");
  await expect(ui.main.locator(".added")).toContainText("second");
  await ui.review("stream-versions");
  await ui.tab("Logs");
  await expect(page.getByRole("log")).toContainText("second");
  await ui.review("stream-logs");
  await ui.tab("Overview");
  await expect(ui.card("Throughput").locator(".u-legend")).toContainText(/\d\/s/);
  await ui.review("stream");
  await ui.act("Stop");
  await ui.expectStatus("Stopped");

  // A deleted stream keeps its generation on the server.
  ui.expectedErrors.push(/status of 412/);
  await ui.act("Delete");
  await expect(ui.card("Streams")).toContainText("None");
  await page.goto("/ui/new/streams?parent=local");
  await ui.fill({ Name: "hello" });
  await ui.click("Create stream");
  await ui.expectStatus("In sync");
});

test("dead letters are read, purged, and replayed after their stream was deleted", async ({ page, ui, sandbox }) => {
  const config = (input, mapping) =>
    JSON.stringify({
      input: { generate: { interval: "100ms", mapping: input } },
      buffer: { disk: { limit: "16Mi" } },
      pipeline: { processors: [{ mapping }] },
      output: { stdout: {} },
      dead_letters: { max_retries: 0 },
    });
  const hostile = "<img src=x onerror=alert(1)>";
  const input = `root = if counter() <= 2 { "${hostile}\\u202e" } else { deleted() }`;
  await sandbox.cli("run stream local/letters -f -", config(input, "root = this.id"));
  await ui.logIn("/");
  await ui.card("Needs attention").getByRole("link", { name: "letters", exact: true }).click();
  await expect(ui.card("Dead letters")).toContainText(/Messages\s*2/);
  await ui.review("stream-backlog");
  await ui.tab("Dead letters");
  await ui.main.getByRole("link", { name: "1", exact: true }).click();
  await expect(ui.card("Dead letter 1")).toContainText(`${hostile}\\u{202e}`);
  await ui.review("stream-dead-letters");
  await ui.act("Purge");
  await expect(ui.main).toContainText("1 in total");

  await sandbox.cli("delete stream local/letters");
  await ui.act("Replay all");
  await ui.expectStatus("Buffer stranded");
  await sandbox.cli("run stream local/letters -f - --wait", config("root = deleted()", "root = content().uppercase()"));
  await ui.tab("Logs");
  await expect(page.getByRole("log")).toContainText(hostile.toUpperCase());
  await page.goto("/");
  await sandbox.cli("delete stream local/letters");
});

test("a rollout runs, and a node is enrolled", async ({ page, ui }) => {
  await ui.logIn("/ui/new/rollouts");
  await ui.fill({ Name: "heartbeat", "Soak time (seconds)": "0" });
  await ui.click("Start rollout");
  await ui.expectStatus("Completed");
  await ui.tab("Configuration");
  await ui.fill({ Configuration: "input:\n  generate: {interval: 2s, mapping: root = 2}\noutput:\n  drop: {}\n" });
  await ui.click("Roll out");
  await expect(page.getByText("Rolling out the new version.")).toBeVisible();
  await ui.tab("Overview");
  await expect(ui.card("Progress")).toContainText("Canary: 1 node");
  await expect(ui.card("Streams").getByRole("link", { name: "heartbeat" }).first()).toBeVisible();
  await ui.review("rollout");

  await page.goto("/ui/nodes");
  await ui.act("Enroll node", { Name: "edge", Labels: "site=berlin" });
  await expect(ui.dialog).toContainText(
    /sudo freehold-agent enroll --server http\S+ --node edge --token \S+ && sudo systemctl enable --now freehold-agent/,
  );
  await ui.review("node-enrollment");
  await page.goto("/ui/nodes/edge");
  await ui.act("Edit labels", { Labels: "site=paris" });
  await expect(ui.card("Metadata")).toContainText("site=paris");
});

test("hostile text stays inert", async ({ page, ui, sandbox }) => {
  const text = `<img src=x onerror=alert(1)><script>alert(2)</script>`;
  const stream = {
    kind: "Stream",
    node: "local",
    metadata: { name: "hostile" },
    spec: { config: `command: /bin/sh\nargs: [-c, "echo '${text}'; exit 1"]\n` },
  };
  const pool = {
    kind: "AddressPool",
    metadata: { name: "hostile", annotations: { note: text } },
    spec: { ranges: ["203.0.113.1"] },
  };
  await sandbox.cli("apply -f -", [stream, pool].map((o) => JSON.stringify(o)).join("\n---\n"));
  await ui.logIn("/ui/streams/local/hostile?tab=logs");
  await expect(page.getByRole("log")).toContainText(text);
  await ui.tour("failing", ["/ui/streams/local/hostile", "/ui/streams"]);
  for (const url of ["/ui/address-pools/hostile?tab=yaml", `/ui/tenants/${encodeURIComponent(text)}`]) {
    await page.goto(url);
    await expect(ui.main).toContainText(text);
    await expect(ui.main.locator("img[src=x], script")).toHaveCount(0);
  }
  await sandbox.cli("delete stream local/hostile");
});

test("users, tokens, passwords and the audit log", async ({ page, ui }) => {
  ui.expectedErrors.push(/status of 400.*users/, /status of 403.*password/);
  ui.expectedErrors.push(/status of 401/); // a background refresh can be in flight during the logout
  await ui.logIn("/ui/new/users");
  await ui.fill({ Name: "Ada L", Role: "edit", Password: "first password" });
  await ui.click("Create user");
  await expect(page.getByLabel("Name")).toBeFocused();
  await expect(page.getByLabel("Name")).toHaveAccessibleDescription(/lowercase/i);
  await expect(page.getByLabel("Password")).toHaveValue("first password");
  await ui.review("form-error");
  await ui.fill({ Name: "ada" });
  await ui.click("Create user");
  await expect(ui.card("User")).toContainText("edit");
  await page.goto("/ui/audit?action=create-user&outcome=rejected");
  await expect(ui.main.locator("tbody tr")).toHaveCount(1);
  await ui.tour("busy", ["/ui/audit", "/ui/users"]);

  await ui.click("Log out");
  await expect(page.getByRole("heading", { name: "Log in" })).toBeVisible();
  await ui.logIn("/ui/account", "ada", "first password");
  await ui.act("Create token", { Name: "ci" });
  const headers = { Authorization: `Bearer ${await ui.dialog.locator(".code:not(.equivalent *) pre").textContent()}` };
  const whoami = async () => (await page.request.get("/api/v1/auth/whoami", { headers })).status();
  expect(await whoami()).toBe(200);
  await ui.click("Done");
  await ui.review("account");
  await ui.act("Revoke");
  await expect.poll(whoami).toBe(401);
  await ui.act("Change password", {
    "Current password": "wrong",
    "New password": "second password",
    "Repeat the new password": "second password",
  });
  await expect(page.getByLabel("Current password")).toHaveAttribute("aria-invalid", "true");
  await ui.fill({ "Current password": "first password" });
  await ui.click("Change password");
  await expect(page.getByText("Your password was changed.")).toBeVisible();
});

test("input survives a server restart and the end of the session", async ({ page, ui, sandbox }) => {
  ui.expectedErrors.push(/net::ERR_/, /status of 401/);
  const { password } = sandbox;
  await ui.logIn("/ui/new/tenants");
  await ui.fill({ Name: "unsaved" });
  await sandbox.stop("SIGKILL");
  await expect(page.getByText("Connection lost.")).toBeVisible();
  await ui.review("offline");
  await sandbox.start();
  expect(sandbox.password).toBe(password);
  await expect(page.getByText("Connection lost.")).toBeHidden();
  await sandbox.cli("create machine --address 192.0.2.77");
  await expect(ui.main).toContainText("192.0.2.77");
  await expect(page.getByLabel("Name", { exact: true })).toBeFocused();

  await page.evaluate(() => fetch("/api/v1/auth/logout", { method: "POST" }));
  await expect(ui.dialog).toContainText("Your session has ended");
  await ui.fill({ Password: password });
  await ui.click("Log in");
  await expect(ui.dialog).toBeHidden();
  await expect(page.getByLabel("Name", { exact: true })).toHaveValue("unsaved");
});

test("a secret is set but never shown, and a node token is shown once", async ({ page, ui }) => {
  await ui.logIn("/ui/secrets");
  await ui.act("Create secret", { Name: "db", Value: "hunter-one" });
  await expect(ui.card("Value")).toContainText("Cannot be read");
  await ui.open("Set value", { Value: "hunter-two" });
  await ui.dialog.getByLabel("Restart the streams that use it").check();
  await ui.click("Set value");
  await expect(ui.card("Value")).toContainText("0 streams");
  await expect(ui.main).not.toContainText("hunter");
  await page.goto("/ui/nodes/local");
  await expect(ui.card("Secrets and fleet variables")).toContainText("Current");
  await page.goto("/ui/nodes");
  await ui.act("Create node token", { Labels: "site=berlin" });
  await expect(ui.dialog).toContainText("--token fhj_");
});

test("a notification channel is created, tested and repaired", async ({ page, ui, sandbox }) => {
  ui.expectedErrors.push(/status of 409.*notification-channels/);
  const titles = [];
  const webhook = http.createServer(async (request, response) => {
    titles.push((await json(request)).title);
    response.end();
  });
  await once(webhook.unref().listen(0, "127.0.0.1"), "listening");

  await ui.logIn("/ui/new/notification-channels");
  await ui.fill({ Name: "ops", URL: "http://127.0.0.1:1/hunter2" });
  await expect(ui.main).not.toContainText("hunter2");
  await ui.click("Create notification channel");
  await ui.click("Send test message");
  await expect(page.getByText(/cannot deliver.*connection refused/i)).toBeVisible();
  await ui.expectStatus(/delivery failed/i);
  await ui.review("notification-channel");

  await ui.act("Replace URL", { URL: `http://127.0.0.1:${webhook.address().port}/hunter2` });
  await expect(ui.dialog).toBeHidden();
  await ui.click("Send test message");
  await expect(page.getByText("The test message was delivered.")).toBeVisible();
  expect(titles).toEqual(["Freehold: test message"]);
  await sandbox.cli("delete notification-channel ops --yes");
  webhook.close();
});
