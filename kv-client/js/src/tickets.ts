// Validates and encodes tickets. A ticket's permissions are stored as an ordinary value, under a key derived from the
// ticket.

import { sha256Hex, toBytes } from "./bytes.js";
import type { Rights } from "./options.js";
import { check, flag, listOf, type Params, type Rule, record, text } from "./params.js";

const MOST_RIGHTS_BYTES = 8192;

const user: Rule = (value, name) => {
  const given = text(value, name);
  check(/^\P{Cc}+$/u.test(given) && toBytes(given).length <= 128, name, "1 to 128 bytes without control characters");
  return given;
};

const topics = listOf((value, name) => {
  check(/^([\w.-]{1,128}\*?|\*)$/.test(text(value, name)), name, "a topic's name, or a prefix followed by *");
  return value;
});

const prefixes = listOf((value, name) => {
  const prefix = text(value, name);
  const overlaps = ["topics/", "tickets/"].some((own) => own.startsWith(prefix) || prefix.startsWith(own));
  check(!overlaps, name, "a prefix that overlaps neither topics/ nor tickets/");
  check(!prefix.endsWith("*"), name, "a plain prefix, without a final *");
  return prefix;
});

const key: Rule = (value, name) => {
  check(!/^($|topics\/|tickets\/)/.test(text(value, name)), name, "a key outside topics/ and tickets/");
  return value;
};

/** Validates a list of keys. An empty list is omitted. */
const keys: Rule = (value, name) => {
  const list = listOf(key)(value, name) as string[];
  return list.length > 0 ? list : undefined;
};

const RIGHTS = record(
  { user },
  {
    all: flag,
    subscribe: topics,
    publish: topics,
    read: prefixes,
    write: prefixes,
    readKeys: keys,
    writeKeys: keys,
    unterminated: keys,
  },
);

/** Trims and validates a ticket read from a file or a response. Errors never quote the input, which may be secret. */
export function readTicket(value: unknown): string {
  const ticket = text(value, "the ticket").trim();
  check(/^[\w+/=-]{43,128}$/.test(ticket), "the ticket", "43 to 128 characters of hex or base64, not JSON or a page");
  return ticket;
}

export async function ticketKey(ticket: string): Promise<string> {
  return `tickets/${await sha256Hex(readTicket(ticket))}`;
}

/**
 * Validates a ticket's permissions and encodes them as JSON. The server validates them too, but would report errors to
 * the ticket holder, who can't fix them.
 */
export function ticketValue(rights: Rights): string {
  const params = RIGHTS(rights, "the rights") as Params;
  const value = JSON.stringify(params);
  const isNarrow = Object.values(params).some((right) => Array.isArray(right) && right.length > 0);
  check(!(rights.all && isNarrow), "all", "the only right");
  check(toBytes(value).length <= MOST_RIGHTS_BYTES, "the rights", `at most ${MOST_RIGHTS_BYTES} bytes of JSON`);
  return value;
}
