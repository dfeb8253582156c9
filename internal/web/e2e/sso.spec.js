// The provider is oidc-provider, an OpenID Certified implementation, with its own login pages.
import { spawn } from "node:child_process";
import { once } from "node:events";
import fs from "node:fs";
import http from "node:http";
import path from "node:path";
import readline from "node:readline";
import { text } from "node:stream/consumers";
import Provider from "oidc-provider";
import { expect, test as base } from "./fixtures.js";

const secret = "s3cret +/%&:"; // needs escaping in both ways of sending it
const groups = { ada: ["staff", "cn=ops,ou=groups"], admin: ["staff"], grace: ["dev"], eve: ["guests"] };

/** Restarts the sandbox as a client of the provider, with these further flags. */
async function connect(sandbox, issuer, ...flags) {
  await sandbox.stop("SIGTERM");
  sandbox.flags = [
    "--machines=0",
    `--oidc-issuer=${issuer}`,
    `--oidc-redirect-url=${sandbox.url}/ui/sso/callback`,
    '--oidc-roles=staff=view,"cn=ops,ou=groups=admin"',
    "--oidc-roles=dev=edit",
    ...flags,
  ];
  await sandbox.start();
}

const test = base.extend({
  provider: [
    async ({ sandbox }, use) => {
      // Another address makes the provider another site, as it is in production.
      const server = http.createServer();
      await once(server.listen(0, "127.0.0.2"), "listening");
      const provider = { issuer: `http://127.0.0.2:${server.address().port}`, down: false };
      const redirect_uris = [`${sandbox.url}/ui/sso/callback`];
      const handle = new Provider(provider.issuer, {
        clients: [
          { client_id: "confidential", client_secret: secret, redirect_uris },
          { client_id: "public", token_endpoint_auth_method: "none", redirect_uris },
        ],
        pkce: { required: () => true },
        claims: { profile: ["preferred_username"], groups: ["groups"] },
        findAccount: (_, accountId) => ({
          accountId,
          claims: () => ({ sub: accountId, preferred_username: accountId, groups: groups[accountId] }),
        }),
      }).callback();
      server.on("request", (request, response) => (provider.down ? response.destroy() : handle(request, response)));
      const file = path.join(sandbox.dir, "client-secret");
      fs.writeFileSync(file, `${secret}\n`);
      await connect(sandbox, provider.issuer, "--oidc-client-id=confidential", `--oidc-client-secret-file=${file}`);
      await use(provider);
      server.close().closeAllConnections();
    },
    { scope: "worker", timeout: 120_000 },
  ],
  ui: async ({ ui, context, provider }, use) => {
    ui.expectedErrors.push(new RegExp(`${provider.issuer}|fonts.googleapis.com`), /status of 401.*whoami/);
    await context.route(/fonts.googleapis.com/, (route) => route.abort());
    await use(ui);
  },
});

test.use({ flags: "--machines 0" });

const ssoLink = (page) => page.getByRole("link", { name: "Log in with single sign-on" });

async function signIn(page, name) {
  await page.getByPlaceholder("Enter any login").fill(name);
  await page.getByPlaceholder("and password").fill("any");
  await page.getByRole("button", { name: "Sign-in" }).click();
  await page.getByRole("button", { name: "Continue" }).click();
}

test("a login returns to the page that was asked for", async ({ page, ui, sandbox }) => {
  await page.goto("/ui/users?q=ada");
  await expect(ssoLink(page)).toBeVisible();
  await ui.review("sso-login");
  await ssoLink(page).click();
  await signIn(page, "ada");
  await expect(page).toHaveURL("/ui/users?q=ada");
  await ui.main.getByRole("link", { name: "ada" }).click();
  await expect(ui.card("User")).toContainText(/Role\s*admin.*127\.0\.0\.2/);
  await expect(page.getByRole("button", { name: "Set password" })).toHaveCount(0);
  await page.goto("/ui/account");
  await expect(ui.card("Profile")).toContainText("Single sign-on");
  await expect(page.getByRole("button", { name: /Change password|Create token/ })).toHaveCount(0);
  expect(await sandbox.cli("audit --action login -o json")).toContain('"subject": "ada"');
});

test("an account named admin is not the administrator, and a link cannot lead elsewhere", async ({ page, ui }) => {
  await page.goto("/ui/sso?next=//evil.example");
  await signIn(page, "admin");
  await expect(page).toHaveURL("/");
  await page.getByRole("link", { name: /^Account of admin-/ }).click();
  await expect(ui.card("Profile")).toContainText(/Role\s*view/);
});

test("refusals are explained and audited", async ({ page, ui, sandbox }) => {
  ui.expectedErrors.push(/status of 40[013].*sso\/finish/);
  await page.goto("/ui/sso");
  await page.getByRole("link", { name: "Cancel" }).click();
  await expect(page.getByRole("alert")).toContainText("access_denied");
  await page.goto("/ui/sso/callback?code=stolen&state=other");
  await expect(page.getByRole("alert")).toContainText("not started in this browser");
  await page.getByRole("link", { name: "Back to the login page" }).click();
  await ssoLink(page).click();
  await signIn(page, "eve");
  await expect(page.getByRole("alert")).toContainText('The account "eve" is in no group');
  await ui.review("sso-refused");
  await expect.poll(() => sandbox.cli("audit --outcome rejected")).toContain("user/sso:eve");
});

test("an ended session is renewed in another tab, which keeps the input @soak", async ({ page, context, ui }) => {
  ui.expectedErrors.push(/status of 401/);
  await page.goto("/ui/sso?next=/ui/new/users");
  await signIn(page, "ada");
  await ui.fill({ Name: "half-typed" });
  await page.evaluate(() => fetch("/api/v1/auth/logout", { method: "POST" }));
  await expect(ui.dialog).toContainText("Your session has ended");
  await expect(ssoLink(page)).toBeVisible();
  await ui.review("sso-expired");
  await Promise.all([context.waitForEvent("page"), ssoLink(page).click()]);
  await expect(ui.dialog).toHaveCount(0);
  await expect(page.getByLabel("Name", { exact: true })).toHaveValue("half-typed");
});

test("the CLI logs in with a code from the browser", async ({ page, ui, sandbox }) => {
  // This browser only prints the URL that it is asked to open.
  const [browser, opened] = ["browser", "opened"].map((name) => path.join(sandbox.dir, name));
  fs.writeFileSync(browser, `#!/bin/sh\nprintf %s "$1" > ${opened}\n`, { mode: 0o755 });
  const env = { ...sandbox.env, BROWSER: browser };
  const cli = spawn(sandbox.binary, ["login", sandbox.url, "--sso", "--name", "sso"], { env });
  let url;
  for await (const line of readline.createInterface(cli.stderr)) {
    url = line.match(/http\S+/)?.[0];
    if (url) break;
  }
  await expect.poll(() => fs.existsSync(opened) && fs.readFileSync(opened, "utf8")).toBe(url);
  await page.goto(url);
  await signIn(page, "grace");
  await expect(ui.main).toContainText("If someone sent you this link");
  await ui.review("sso-cli");
  cli.stdin.write(`${await ui.main.locator("pre").textContent()}\n`);
  expect(await text(cli.stdout)).toContain("as grace until");
  expect(await sandbox.cli("whoami --context sso")).toContain("grace (role edit)");
});

test("the server starts while the provider is down, and can be a public client", async ({
  page,
  ui,
  sandbox,
  provider,
}) => {
  ui.expectedErrors.push(/status of 503.*sso\/start/);
  provider.down = true;
  await connect(sandbox, provider.issuer, "--oidc-client-id=public");
  await page.goto("/ui/sso");
  await expect(page.getByRole("alert")).toContainText("The identity provider is unreachable");
  await ui.logIn();
  provider.down = false;
  await page.goto("/ui/sso");
  await signIn(page, "grace");
  await expect(page.getByRole("link", { name: "Account of grace" })).toBeVisible();
});
