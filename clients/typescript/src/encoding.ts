// Names may contain any bytes. If a name is not valid UTF-8, its string holds each byte above 0x7f as a lone surrogate from
// U+DC80 to U+DCFF. No valid text contains those, so every name can be listed and then read.
import { badRequest } from "./errors.js";

/** The JSON form of bytes. */
export type Text = string | { base64: string };

const encoder = new TextEncoder();
const strictDecoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

export function toBytes(data: string | Uint8Array): Uint8Array {
  if (typeof data !== "string") return data instanceof Uint8Array ? data : viewBytes(data);
  if (!/[\udc80-\udcff]/u.test(data)) return encoder.encode(data);
  return Uint8Array.from([...data].flatMap((c) => (c >= "\udc80" && c <= "\udcff" ? [c.charCodeAt(0) & 0xff] : [...encoder.encode(c)])));
}

/** Plain JavaScript may pass any view as a value, such as a Float32Array. */
function viewBytes({ buffer, byteOffset, byteLength }: ArrayBufferView): Uint8Array {
  return new Uint8Array(buffer, byteOffset, byteLength);
}

export function toName(bytes: Uint8Array): string {
  try {
    return strictDecoder.decode(bytes);
  } catch {
    return Array.from(bytes, (b) => String.fromCharCode(b < 0x80 ? b : 0xdc00 + b)).join("");
  }
}

/** Returns a string with one character for each byte, as btoa and Headers expect. */
export function toLatin1(bytes: Uint8Array): string {
  let text = "";
  for (let i = 0; i < bytes.length; i += 8192) text += String.fromCharCode(...bytes.subarray(i, i + 8192));
  return text;
}

export function fromLatin1(text: string): Uint8Array {
  const bytes = new Uint8Array(text.length);
  for (let i = 0; i < text.length; i++) bytes[i] = text.charCodeAt(i);
  return bytes;
}

/** The built-in methods are many times faster than atob and btoa, but older browsers lack them. */
function toBase64(bytes: Uint8Array & { toBase64?(): string }): string {
  return bytes.toBase64?.() ?? btoa(toLatin1(bytes));
}

function fromBase64(text: string): Uint8Array {
  return (Uint8Array as { fromBase64?(text: string): Uint8Array }).fromBase64?.(text) ?? fromLatin1(atob(text));
}

export function encodeText(data: string | Uint8Array): Text {
  if (typeof data === "string" && !/[\ud800-\udfff]/u.test(data)) return data;
  const bytes = toBytes(data);
  try {
    return strictDecoder.decode(bytes);
  } catch {
    return { base64: toBase64(bytes) };
  }
}

export function decodeBytes(text: Text): Uint8Array {
  return typeof text === "string" ? encoder.encode(text) : fromBase64(text.base64);
}

export function decodeName(text: Text): string {
  return typeof text === "string" ? text : toName(decodeBytes(text));
}

const BINARY_FIELD = "base64:";

/** Encodes a name for use as the key of a JSON object. */
export function encodeField(name: string): string {
  const text = encodeText(name);
  return typeof text === "string" && !text.startsWith(BINARY_FIELD) ? text : BINARY_FIELD + toBase64(toBytes(name));
}

export function decodeField(field: string): string {
  return field.startsWith(BINARY_FIELD) ? decodeName({ base64: field.slice(BINARY_FIELD.length) }) : field;
}

export function escapeName(name: string): string {
  if (typeof name === "string" && /^[\w.~-]*$/.test(name)) return name;
  return toLatin1(toBytes(name)).replace(/[^\w.~-]/g, (c) => "%" + c.charCodeAt(0).toString(16).toUpperCase().padStart(2, "0"));
}

/** Returns the path of a bucket or a key. */
export function formatPath(route: string, ...names: string[]): string {
  for (const name of names) {
    if (typeof name !== "string" || name === "") throw badRequest("a bucket name or key must be a string that is not empty");
    // fetch removes these segments even if they are percent-encoded, so the request would reach another route.
    if (name === "." || name === "..") throw badRequest(`the name "${name}" cannot be part of a URL: use it in a batch`);
  }
  // A proxy may decode the slash, and the rest of the name would become part of the key.
  if (names[0].includes("/")) throw badRequest(`the bucket name "${names[0]}" has a slash: move that part into the key`);
  let path = `/${route}`;
  for (const name of names) path += `/${escapeName(name)}`;
  return path;
}

export type Query = Record<string, string | number | bigint | boolean | undefined>;

export function formatQuery(query: Query): string {
  let text = "";
  for (const name in query) {
    if (query[name] !== undefined) text += `${text ? "&" : "?"}${name}=${escapeName(String(query[name]))}`;
  }
  return text;
}

/** A number of milliseconds, or a string with units, as in "250ms", "30m" or "1d12h". */
export type Duration = number | string;

export function formatDuration(duration?: Duration): string | undefined {
  return duration === undefined ? undefined : `${Math.ceil(parseDuration(duration))}ms`;
}

const UNITS: Record<string, number> = { d: 86_400_000, h: 3_600_000, m: 60_000, s: 1000, ms: 1 };
const DURATION_PART = /(\d+(?:\.\d+)?)(ms|[dhms])/g;

/** Converts a duration to milliseconds. */
export function parseDuration(duration: Duration): number {
  if (typeof duration !== "string" || !Number.isNaN(Number(duration))) return Number(duration);
  if (duration.replace(DURATION_PART, "") !== "") {
    throw badRequest(`invalid duration "${duration}": use milliseconds, or a string such as "90s", "36h" or "30d"`);
  }
  return Math.round([...duration.matchAll(DURATION_PART)].reduce((sum, [, count, unit]) => sum + Number(count) * UNITS[unit], 0));
}

/** The text that was parsed last. Consecutive responses mostly have the same Date header. */
let lastDate = { text: "", time: NaN };

/** Returns the time in a Date header, or NaN. */
export function parseDateHeader(text: string): number {
  if (text !== lastDate.text) lastDate = { text, time: Date.parse(text) };
  return lastDate.time;
}

export function parseTime(text?: string | null): Date | undefined {
  return text ? new Date(text) : undefined;
}
