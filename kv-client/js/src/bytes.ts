/** A key or value, given as a string or as bytes. Strings are stored as UTF-8. */
export type Bytes = string | Uint8Array;

const encoder = new TextEncoder();
// Despite its name, `ignoreBOM` keeps a leading byte order mark in the decoded text.
const decoder = new TextDecoder("utf-8", { ignoreBOM: true });
const strictDecoder = new TextDecoder("utf-8", { ignoreBOM: true, fatal: true });
/** Maximum number of bytes per `String.fromCharCode` call. JavaScript engines limit the number of arguments. */
const CHUNK_BYTES = 8192;

export function toBytes(data: Bytes): Uint8Array {
  return typeof data === "string" ? encoder.encode(data) : data;
}

export function toText(data: Bytes): string {
  return typeof data === "string" ? data : decoder.decode(data);
}

/** Decodes `bytes` as UTF-8, or returns them unchanged if they are not valid UTF-8. */
export function preferText(bytes: Uint8Array): Bytes {
  try {
    return strictDecoder.decode(bytes);
  } catch {
    return bytes;
  }
}

export function toBase64(bytes: Uint8Array): string {
  let binary = "";
  for (let start = 0; start < bytes.length; start += CHUNK_BYTES) {
    binary += String.fromCharCode(...bytes.subarray(start, start + CHUNK_BYTES));
  }
  return btoa(binary);
}

export function fromBase64(text: string): Uint8Array {
  const binary = atob(text);
  return new Uint8Array(binary.length).map((_, index) => binary.charCodeAt(index));
}

function toHex(bytes: Uint8Array): string {
  return Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");
}

export function randomHex(bytes: number): string {
  return toHex(crypto.getRandomValues(new Uint8Array(bytes)));
}

export async function sha256Hex(text: string): Promise<string> {
  return toHex(new Uint8Array(await crypto.subtle.digest("SHA-256", encoder.encode(text))));
}
