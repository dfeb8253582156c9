// Single sign-on with a second provider, Glewlwyd, which shares no code with the one in sso.spec.js.
import { execFileSync, spawn } from "node:child_process";
import { generateKeyPairSync } from "node:crypto";
import { once } from "node:events";
import fs from "node:fs";
import net from "node:net";
import path from "node:path";
import readline from "node:readline";
import { text } from "node:stream/consumers";
import { expect, test as base } from "./fixtures.js";

// Another address makes the provider another site, as it is in production.
const host = "127.0.0.2";
// Glewlwyd does not undo the encoding that RFC 6749 requires in the Authorization header. It therefore refuses this
// secret there, and the server must then send it in the form.
const secret = "s3cret +/%&:";
const password = "a password";
const groups = { ada: ["staff", "ops"], grace: ["dev"], eve: [] };

async function freePort() {
  const server = net.createServer();
  await once(server.listen(0, host), "listening");
  const { port } = server.address();
  await once(server.close(), "close");
  return port;
}

/** Starts Glewlwyd with a new database in dir. */
async function startGlewlwyd(dir) {
  const [database, webapp, config] = ["glewlwyd.db", "webapp", "glewlwyd.conf"].map((name) => path.join(dir, name));
  execFileSync("sqlite3", ["-cmd", "PRAGMA synchronous = OFF", database], {
    input: fs.readFileSync("/usr/share/dbconfig-common/data/glewlwyd/install/sqlite3"),
  });
  // Glewlwyd follows no links, and Debian's config.json is a directory that holds the file.
  execFileSync("cp", ["-rL", "/usr/share/glewlwyd/webapp", webapp]);
  fs.renameSync(path.join(webapp, "config.json"), path.join(webapp, "debian"));
  fs.renameSync(path.join(webapp, "debian/config.json"), path.join(webapp, "config.json"));
  const types = { html: "text/html", css: "text/css", js: "text/javascript", json: "application/json" };
  const mimeTypes = Object.entries(types).map(([name, type]) => `{extension=".${name}"; mime_type="${type}"}`);
  const port = await freePort();
  const url = `http://${host}:${port}`;
  fs.writeFileSync(
    config,
    `port=${port}
    bind_address="${host}"
    external_url="${url}"
    login_url="login.html"
    api_prefix="api"
    static_files_path="${webapp}/"
    static_files_mime_types=(${mimeTypes.join(", ")})
    log_mode="console"
    log_level="ERROR"
    cookie_secure=0
    admin_scope="g_admin"
    profile_scope="g_profile"
    user_module_path="/usr/lib/glewlwyd/user"
    client_module_path="/usr/lib/glewlwyd/client"
    user_auth_scheme_module_path="/usr/lib/glewlwyd/scheme"
    plugin_module_path="/usr/lib/glewlwyd/plugin"
    hash_algorithm="SHA512"
    database={type="sqlite3"; path="${database}"}
    `,
  );
  const child = spawn(process.env.FREEHOLD_GLEWLWYD, [`--config-file=${config}`], { stdio: "inherit" });
  return { url, child, exited: once(child, "exit") };
}

/** Sets up OpenID Connect, the users and two clients through the administration API. */
async function configure(url, issuer, redirect) {
  let cookie = "";
  async function call(method, route, body) {
    const headers = { cookie, "content-type": "application/json" };
    const response = await fetch(`${url}/api/${route}`, { method, headers, body: JSON.stringify(body) });
    expect(response.status, `${method} ${route}: ${await response.clone().text()}`).toBe(200);
    return response;
  }
  await expect(async () => {
    const login = await call("POST", "auth/", { username: "admin", password: "password" });
    cookie = login.headers.get("set-cookie").split(";")[0];
  }).toPass({ timeout: 60_000 });

  const users = await (await call("GET", "mod/user/database")).json();
  users.parameters["data-format"].groups = { multiple: true, read: true, write: true };
  await call("PUT", "mod/user/database", users);
  await call("PUT", "mod/user/database/reset");
  const { privateKey, publicKey } = generateKeyPairSync("rsa", {
    modulusLength: 2048,
    privateKeyEncoding: { type: "pkcs8", format: "pem" },
    publicKeyEncoding: { type: "spki", format: "pem" },
  });
  await call("POST", "mod/plugin/", {
    module: "oidc",
    name: "oidc",
    display_name: "OpenID Connect",
    parameters: {
      iss: issuer,
      "jwt-type": "rsa",
      "jwt-key-size": "256",
      key: privateKey,
      cert: publicKey,
      "access-token-duration": 3600, // without it, Glewlwyd's user info endpoint refuses every token
      "auth-type-code-enabled": true,
      "auth-type-refresh-enabled": true,
      "pkce-allowed": true,
      "pkce-required": true,
      "allowed-scope": ["openid"],
      "email-claim": "mandatory",
      claims: [
        { name: "groups", "user-property": "groups", mandatory: true },
        { name: "preferred_username", "user-property": "username", mandatory: true },
      ],
    },
  });
  for (const username of Object.keys(groups)) {
    const email = `${username}@example.com`;
    await call("POST", "user/", { username, password, email, scope: ["openid"], groups: groups[username] });
  }
  const client = { redirect_uri: [redirect], authorization_type: ["code"], scope: [] };
  await call("POST", "client/", { ...client, client_id: "public", name: "Freehold", confidential: false });
  await call("POST", "client/", {
    ...client,
    client_id: "confidential",
    name: "Freehold",
    confidential: true,
    client_secret: secret,
    token_endpoint_auth_method: ["client_secret_basic", "client_secret_post"],
  });
}

const test = base.extend({
  provider: [
    async ({ sandbox }, use) => {
      const { url, child, exited } = await startGlewlwyd(sandbox.dir);
      const issuer = `${url}/api/oidc`;
      const redirect = `${sandbox.url}/ui/sso/callback`;
      /** Restarts the sandbox as a client of the provider, with these further flags. */
      async function connect(...flags) {
        await sandbox.stop("SIGTERM");
        sandbox.flags = ["--machines=0", `--oidc-issuer=${issuer}`, `--oidc-redirect-url=${redirect}`, ...flags];
        sandbox.flags.push("--oidc-roles=staff=view,dev=edit,ops=admin");
        await sandbox.start();
      }
      try {
        await configure(url, issuer, redirect);
        const file = path.join(sandbox.dir, "client-secret");
        fs.writeFileSync(file, secret);
        await connect("--oidc-client-id=confidential", `--oidc-client-secret-file=${file}`);
        await use({ url, connect });
      } finally {
        child.kill("SIGKILL");
        await exited;
      }
    },
    { scope: "worker", timeout: 120_000 },
  ],
  ui: async ({ ui, provider }, use) => {
    ui.expectedErrors.push(new RegExp(provider.url), /status of 401.*whoami/);
    await use(ui);
  },
});

test.use({ flags: "--machines 0" });

/** Logs in at the provider, which asks for no consent because "openid" is its only scope. */
async function signIn(page, name) {
  await page.getByPlaceholder("Your username").fill(name);
  await page.getByPlaceholder("Your password").fill(password);
  await page.getByRole("button", { name: "OK" }).click();
  await page.getByRole("button", { name: "Continue" }).click();
}

test("the console logs in", async ({ page, ui }) => {
  await page.goto("/ui/account");
  await page.getByRole("link", { name: "Log in with single sign-on" }).click();
  await signIn(page, "ada");
  await expect(page).toHaveURL("/ui/account");
  await expect(ui.card("Profile")).toContainText(/ada.*Role\s*admin/);
});

test("an account without groups is refused", async ({ page, ui }) => {
  ui.expectedErrors.push(/status of 403.*sso\/finish/);
  await page.goto("/ui/sso");
  await signIn(page, "eve");
  await expect(page.getByRole("alert")).toContainText('The account "eve" is in no group');
});

test("the CLI logs in, with the server as a public client", async ({ page, ui, sandbox, provider }) => {
  await provider.connect("--oidc-client-id=public");
  const env = { ...sandbox.env, BROWSER: "true" };
  const cli = spawn(sandbox.binary, ["login", sandbox.url, "--sso", "--name", "sso"], { env });
  let url;
  for await (const line of readline.createInterface(cli.stderr)) {
    url = line.match(/http\S+/)?.[0];
    if (url) break;
  }
  await page.goto(url);
  await signIn(page, "grace");
  await expect(ui.main).toContainText("If someone sent you this link");
  cli.stdin.write(`${await ui.main.locator("pre").textContent()}\n`);
  expect(await text(cli.stdout)).toContain("as grace until");
  expect(await sandbox.cli("whoami --context sso")).toContain("grace (role edit)");
});
