// Two pages of Chromium chat through nginx with TLS, while a node and socket servers are killed and drained. nginx has
// the manual's configuration. With PICTURES=DIR, screenshots go there; chat.png is the manual's.

import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { tmpdir } from "node:os";
import { after, test } from "node:test";
import { chromium } from "playwright-core";
import { chatBackend } from "../build/examples/chat/backend.js";
import { startPlayground } from "../build/examples/playground.js";
import { startSocketServer } from "../build/tests/servers.js";
import { connect } from "../dist/index.js";

const MARKUP = "<img src=x onerror=alert(1)> stays text";

async function listen(handler) {
  const server = createServer(handler).listen(0, "127.0.0.1");
  await once(server, "listening");
  return { server, host: `127.0.0.1:${server.address().port}` };
}

function startNginx(host, backendHost, servers) {
  const folder = mkdtempSync(`${tmpdir()}/kv-nginx-`);
  const certificate = "req -x509 -newkey rsa:2048 -nodes -subj /CN=localhost -keyout app.key -out app.pem";
  execFileSync("openssl", certificate.split(" "), { cwd: folder, stdio: "ignore" });

  let site = readFileSync("../../docs/websockets.md", "utf8").match(/```nginx\n(.*?)```/s)[1];
  const changes = [
    [/(\s+server [\d.:]+;)+/g, servers.map(({ url }) => `server ${url.host};`).join("")],
    ["listen 443", `listen ${host}`],
    ["/etc/ssl", folder],
    ["location /kv", `location / { proxy_pass http://${backendHost}; } location /kv`],
  ];
  for (const [old, own] of changes) {
    assert.ok(site.match(old), `the manual's configuration lacks ${old}`);
    site = site.replaceAll(old, own);
  }

  const paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map((name) => `${name}_temp_path ${name};`);
  const main = "daemon off; master_process off; pid pid; error_log stderr crit; events {}";
  writeFileSync(`${folder}/nginx.conf`, `${main} http { access_log off; ${paths.join("")} ${site} }`);
  const nginx = spawn("nginx", ["-p", folder, "-c", "nginx.conf", "-e", "stderr"], { stdio: "inherit" });
  process.once("exit", () => {
    nginx.kill();
    rmSync(folder, { recursive: true });
  });
  nginx.unref();
}

const playground = await startPlayground("--log-level", "error");
const kv = connect(playground.sockets, { ticket: playground.ticket, timeout: 60_000 });
const backend = await listen(await chatBackend(kv, "/kv"));
const front = await listen();
const origin = `https://${front.host}`;
const servers = await Promise.all([1, 2, 3].map(() => startSocketServer(playground, "--origins", origin)));
front.server.close();
startNginx(front.host, backend.host, servers);

// Playwright turns Chromium's background services off. The rule also keeps Chromium from looking up any name.
const browser = await chromium.launch({
  executablePath: process.env.CHROMIUM,
  args: ["--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1", "--disable-quic", "--no-proxy-server"],
});
after(async () => {
  await browser.close();
  kv.close();
  backend.server.close();
  await Promise.all([...servers, playground].map((child) => child.stop()));
});

const faults = [];
const said = [];
let sockets = 0;

async function picture(page, name) {
  if (process.env.PICTURES) await page.screenshot({ path: `${process.env.PICTURES}/${name}.png` });
}

async function join(name, options) {
  const page = await browser.newPage({ ignoreHTTPSErrors: true, ...options });
  page.setDefaultTimeout(90_000);
  page.on("pageerror", (error) => faults.push(error));
  page.on("websocket", () => sockets++);
  page.on("request", (request) => request.url().startsWith(origin) || faults.push(request.url()));

  await page.goto(origin);
  await page.getByPlaceholder("Your name").fill(name);
  await picture(page, "join");
  await page.keyboard.press("Enter");
  await page.locator("#status.connected").waitFor();
  return page;
}

const ada = await join("Ada", { viewport: { width: 640, height: 440 } });
const grace = await join("Grace", { viewport: { width: 360, height: 600 }, colorScheme: "dark" });

async function shows(page, texts) {
  const lines = page.locator("#messages p");
  await lines.nth(texts.length - 1).waitFor();
  await page.locator("#outbox:empty").waitFor({ state: "attached" });
  assert.deepEqual(await lines.allTextContents(), texts);
  assert.equal(await page.locator("img, aside").count(), 0);
  assert.deepEqual(faults, []);
}

async function say(page, ...texts) {
  for (const text of texts) {
    await page.getByLabel("Your message").fill(text);
    await page.keyboard.press("Enter");
    said.push(text);
  }
  await shows(ada, said);
  await shows(grace, said);
}

test("two pages chat while a node dies, and markup stays text", async () => {
  await say(grace, "I am about to kill node 1. Keep talking!");
  assert.equal((await playground.run("\\kill 1")).status, 0);
  await say(ada, "Still here, and nothing is missing.");
  await say(grace, MARKUP);
  await say(ada, "Nice try.");

  await picture(ada, "chat");
  await picture(grace, "narrow");
});

test("no message is lost or repeated while socket servers are killed and drained", async () => {
  const before = sockets;
  await Promise.all([say(ada, "a", "b", "c"), servers[0].stop("SIGKILL")]);
  await Promise.all([say(grace, "d", "e", "f"), servers[1].stop("SIGTERM")]);
  await say(ada, "g");
  assert.ok(sockets > before, "no page had to reconnect");
});

test("a page whose ticket is revoked fetches another", async () => {
  const reconnected = ada.waitForEvent("websocket");
  for await (const entry of kv.scan({ prefix: "tickets/" })) {
    if (entry.json().user === "Ada") await kv.delete(entry.key);
  }
  await reconnected;
  await say(ada, "back again");
});

test("a reloaded page shows the last 50 messages, and fetches the earlier ones", async () => {
  for (let number = 0; number < 50; number++) {
    said.push(`message ${number}`);
    await kv.topic("chat.lobby").publish(said.at(-1), { key: MARKUP });
  }

  await grace.reload();
  await shows(grace, said.slice(-50));
  await grace.getByText("Show earlier messages").click();
  await shows(grace, said);
});
