// The chat backend. It serves the page, issues tickets and looks up old messages. Live messages never pass through it.

import { readdir, readFile } from "node:fs/promises";
import type { RequestListener } from "node:http";
import { extname } from "node:path";
import { type Client, KvError } from "kv-client";

const ROOM = "chat.lobby";
const TYPES: Record<string, string> = { "": "text/html", ".css": "text/css", ".js": "text/javascript" };

/**
 * Creates the backend's HTTP request handler. `kv` must have the `all` permission. `sockets` is the address that
 * browsers use to reach the socket servers.
 */
export async function chatBackend(kv: Client, sockets: string): Promise<RequestListener> {
  const files = await readFiles();
  const room = kv.topic(ROOM);
  await room.create({ maxMessages: 10_000, whenFull: "drop-oldest" }).catch((error) => {
    if (!(error instanceof KvError && error.kind === "Conflict")) throw error;
  });

  const routes: Record<string, (query: URLSearchParams) => unknown> = {
    "GET /settings": () => ({ sockets, topic: ROOM }),

    // This example trusts any name. A real backend would take the user from its login session, both here and in the
    // history route.
    "POST /ticket": (query) =>
      kv.createTicket({ user: query.get("name") ?? "", subscribe: [ROOM], publish: [ROOM] }, { ttl: "1h" }),

    "GET /history": async (query) => {
      const before = query.get("before") ?? "";
      if (!/^\d{1,18}$/.test(before)) throw new TypeError("before must be an offset");

      const messages = await room.history({ before: BigInt(before) });
      return messages.map((old) => ({ offset: String(old.offset), user: old.key, text: old.text(), time: old.time }));
    },
  };

  return async (request, response) => {
    const send = (status: number, body: string, type = "text/plain") => {
      response.writeHead(status, {
        "content-type": `${type}; charset=utf-8`,
        "cache-control": "no-store",
        "x-content-type-options": "nosniff",
      });
      response.end(body);
    };

    try {
      const { pathname, searchParams } = new URL(request.url ?? "/", "http://localhost");
      const route = routes[`${request.method} ${pathname}`];
      const file = files.get(pathname);
      if (route) send(200, JSON.stringify(await route(searchParams)), "application/json");
      else if (file) send(200, file, TYPES[extname(pathname)]);
      else send(404, "there is no such page");
    } catch (error) {
      send(error instanceof TypeError ? 400 : 503, (error as Error).message);
    }
  };
}

/** Reads the page's files and the client's modules, keyed by the URL path at which they are served. */
async function readFiles(): Promise<Map<string, string>> {
  const client = new URL(".", import.meta.resolve("kv-client"));
  const read = (path: string) => readFile(new URL(path, client), "utf8");
  const files = new Map([
    ["/", await read("../examples/chat/index.html")],
    ["/style.css", await read("../examples/chat/style.css")],
    ["/page.js", await read("../build/examples/chat/page.js")],
  ]);

  for (const name of await readdir(client)) files.set(`/client/${name}`, await read(name));
  return files;
}
