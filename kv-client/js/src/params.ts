// Validates arguments and converts them to request parameters. Plain JavaScript callers have no type checker, so a
// misspelt option or a missing condition must throw here.

import { toBase64 } from "./bytes.js";
import { LONGEST_TIMEOUT_MS } from "./time.js";

export type Params = Record<string, unknown>;
/** A function that validates an argument and returns its wire representation. */
export type Rule = (value: unknown, name: string) => unknown;
export type Rules = Record<string, Rule>;

export function check(holds: unknown, name: string, expected: string): asserts holds {
  if (!holds) throw new TypeError(`${name} must be ${expected}`);
}

/** Checks a value's built-in type. Unlike `instanceof`, this works for objects from other frames or test sandboxes. */
function isA(type: string, value: unknown): boolean {
  return Object.prototype.toString.call(value) === `[object ${type}]`;
}

/**
 * Converts an object to request parameters by applying each property's rule. A property set to `undefined` is skipped
 * if it is listed in `optional`, but is still validated if it is listed in `strict`.
 */
export function encode(given: unknown, strict: Rules, optional: Rules = {}, name = "the options"): Params {
  check(isA("Object", given), name, "a plain object");

  const properties = given as Params;
  const rules = { ...strict, ...optional };
  const known = Object.keys(rules);
  for (const option of Object.keys(properties)) {
    if (!known.includes(option)) throw new TypeError(`"${option}" is unknown in ${name}; use ${known.join(", ")}`);
  }

  const params: Params = {};
  for (const [option, rule] of Object.entries(rules)) {
    const isPresent = option in strict ? option in properties : properties[option] !== undefined;
    if (!isPresent) continue;

    const value = rule(properties[option], option);
    const parameter = option.replace(/[A-Z]/g, "_$&").toLowerCase();
    if (isA("Uint8Array", value)) params[`${parameter}64`] = toBase64(value as Uint8Array);
    else if (value !== undefined) params[parameter] = value;
  }
  return params;
}

export function text(value: unknown, name: string): string {
  check(typeof value === "string", name, "a string");
  check(!/\p{Surrogate}/u.test(value), name, "free of lone surrogates");
  return value;
}

export const bytes: Rule = (value, name) => {
  if (isA("Uint8Array", value)) return value;

  check(typeof value === "string", name, "a string or a Uint8Array");
  return text(value, name);
};

export const flag: Rule = (value, name) => {
  check(typeof value === "boolean", name, "true or false");
  return value;
};

export const count: Rule = (value, name) => {
  check(Number.isSafeInteger(value) && (value as number) >= 0, name, "a whole number, 0 or more");
  return value;
};

export const integer: Rule = (value, name) => {
  check(typeof value === "bigint" || Number.isSafeInteger(value), name, "a bigint or a safe integer");
  return String(value);
};

/** Validates an integer, or a string such as `64MiB` or `none`. */
export const quantity: Rule = (value, name) => (typeof value === "string" ? text(value, name) : integer(value, name));

export const duration: Rule = (value, name) => {
  if (typeof value === "string") return text(value, name);

  check(Number.isFinite(value) && (value as number) >= 0, name, 'milliseconds, or a text such as "30s"');
  return `${Math.ceil(value as number)}ms`;
};

export const callback: Rule = (value, name) => {
  check(typeof value === "function", name, "a function");
};

export function listOf(rule: Rule): Rule {
  return (value, name) => {
    check(Array.isArray(value), name, "an array");
    return Array.from(value, (item) => rule(item, `each item of ${name}`));
  };
}

/**
 * Returns a rule for an object that must have all the `required` properties. The `conditions` may be omitted, but
 * unlike `optional` properties they can't be `undefined`.
 */
export function record(required: Rules, optional?: Rules, conditions?: Rules): Rule {
  return (value, name) => {
    const params = encode(value, { ...required, ...conditions }, optional, name);
    for (const property of Object.keys(required)) {
      check(property in (value as Params), property, `given in ${name}`);
    }
    return params;
  };
}

export const timeout: Rule = (value, name) => {
  const fits = typeof value === "number" && value > 0 && value <= LONGEST_TIMEOUT_MS;
  check(fits, name, `a number of milliseconds, above 0 and at most ${LONGEST_TIMEOUT_MS}`);
};

const signal: Rule = (value, name) => {
  check(typeof (value as AbortSignal | null)?.aborted === "boolean", name, "an AbortSignal");
};

/** Converts a call's options to request parameters. `timeout` and `signal` are validated but not included. */
export function encodeOptions(options: unknown, optional?: Rules, conditions: Rules = {}): Params {
  return encode(options, conditions, { ...optional, timeout, signal });
}
