import { decodeBytes, fromLatin1, parseTime, type Text, toBytes, toLatin1, toName } from "./encoding.js";
import { badRequest } from "./errors.js";
import { CONTEXT, inBrowser, type Reply } from "./transport.js";

interface FullValue {
  data: string | Uint8Array;
  contentType?: string;
  contentEncoding?: string;
  meta?: Record<string, string>;
}

/** Data to store, optionally with a content type and metadata. Strings are stored as UTF-8. Any other object needs `json`. */
export type Value = string | Uint8Array | FullValue;

/** Returns a value that holds `data` as JSON. A bigint is stored as an exact number. */
export function json(data: unknown, meta?: Record<string, string>): Value {
  let text: string;
  try {
    text = JSON.stringify(data);
  } catch {
    text = JSON.stringify(data, (_, value) => encodeBigInt(value)); // A replacer would slow down all other documents.
  }
  return { data: text, contentType: "application/json", meta };
}

/** Older browsers lack JSON.rawJSON, so JSON.stringify throws its usual error there. */
function encodeBigInt(value: unknown): unknown {
  return typeof value === "bigint" ? ((JSON as { rawJSON?(text: string): unknown }).rawJSON?.(String(value)) ?? value) : value;
}

/** The fields to change, or their JSON text. Null removes a field, and undefined leaves it unchanged. */
export type MergePatch = object | string;

/** Returns the JSON text of a patch. */
export function encodePatch(patch: MergePatch): string | Uint8Array {
  if (typeof patch === "string" || patch instanceof Uint8Array) return patch;
  if (typeof patch !== "object" || patch === null) throw badRequest("a patch must be an object, or its JSON text");
  if (Object.keys(patch).join() === "data,contentType,meta") throw badRequest("pass the patch itself, without json()");
  return JSON.stringify(patch, (name, value) => {
    // JSON.stringify turns these into null.
    const isInvalid = typeof value === "number" && !Number.isFinite(value);
    if (isInvalid) throw badRequest(`the field "${name}" is ${value}, which would remove it: use a finite number`);
    return encodeBigInt(value);
  });
}

const decoder = new TextDecoder();
const strictDecoder = new TextDecoder("utf-8", { fatal: true });

/** One value of a key. A key has several after concurrent writes. */
export class Sibling {
  contentType?: string;
  /** Set if `data` is compressed. When `get` finds a single value, it is decompressed if fetch knows the encoding. */
  contentEncoding?: string;
  /** The metadata, with names in lower case. */
  meta: Record<string, string> = {};
  modified?: Date;
  expires?: Date;

  constructor(readonly data: Uint8Array, fields: Partial<Sibling> = {}) {
    Object.assign(this, fields);
  }

  /** Decodes `data` as UTF-8. It throws if `data` is still compressed. */
  text(): string {
    try {
      // Some programs store text with an encoding such as "utf-8", so the name alone proves nothing.
      return (this.contentEncoding ? strictDecoder : decoder).decode(this.data);
    } catch (cause) {
      throw new TypeError(`the value is compressed with ${this.contentEncoding}: decompress its data first`, { cause });
    }
  }

  json<T = unknown>(): T {
    return JSON.parse(this.text());
  }
}

/** The result of reading a key. */
export interface Entry {
  key: string;
  /** Empty if the key has no value. */
  siblings: Sibling[];
  /** Pass this to a write to replace exactly these siblings. */
  context?: string;
  etag?: string;
}

/** The result of a successful write. */
export interface Written {
  context?: string;
  etag?: string;
  /** The number of values that the key has now. More than one after a put, or any after a delete, indicates a concurrent write. */
  siblingCount: number;
  writeId: string;
  /** The types of the collections that a delete has left, such as "set". */
  holds?: string[];
}

/** The result of a successful patch. */
export interface Patched extends Written {
  /** The patched document. If an earlier attempt was applied, it is the current document, or undefined if that cannot be read. */
  value?: Sibling;
}

/** The result of one request of a delete by prefix. */
export interface Deleted {
  /** The number of keys that were deleted, without those that a failed attempt had deleted. */
  count: number;
  /** Undefined on the last page. Otherwise pass it as `after`. */
  next?: string;
}

export interface ValueJSON {
  data?: Text;
  length?: number;
  content_type?: string;
  content_encoding?: string;
  meta?: Record<string, string>;
  modified?: string;
  expires?: string;
}

const META = "x-starling-meta-";

export function expandValue(value: Value): FullValue {
  const isData = (data: unknown): data is string | Uint8Array => typeof data === "string" || ArrayBuffer.isView(data);
  if (isData(value)) return { data: value };
  if (!isData(value?.data)) throw badRequest("a value must be a string or a Uint8Array: use json() to store other data");
  const problem = describeDocument(value);
  if (problem) throw badRequest(problem);
  return value;
}

/** Returns an error message if an object is not a value with attributes, but a document that happens to have the field `data`. */
export function describeDocument(value: FullValue): string | undefined {
  const names = Object.keys(value).filter((name) => name !== "data");
  // A copy of a sibling also has that sibling's times.
  const known = ["contentType", "contentEncoding", "meta", ...(typeof value.data === "string" ? [] : ["modified", "expires"])];
  const hasNestedMeta = Object.values(value.meta ?? {}).some((text) => typeof text === "object");
  const lost = names.find((name) => !known.includes(name)) ?? (hasNestedMeta ? "meta" : undefined);
  if (lost !== undefined) return `the field "${lost}" would be lost: use json() to store the whole object`;
  if (names.length === 0) return 'only the field "data" would be stored: use json() to store the whole object, or pass the data itself';
}

/** Returns when the last sibling expires, as the parameter `expires`. */
export function formatExpiry(siblings: Sibling[]): string {
  const last = Math.max(...siblings.map(({ expires }) => expires?.getTime() ?? Infinity));
  return Number.isFinite(last) ? new Date(last).toISOString() : "never";
}

export function formatValueHeaders(value: FullValue): Record<string, string | undefined> {
  const headers: Record<string, string | undefined> = { "content-type": value.contentType, "content-encoding": value.contentEncoding };
  for (const [name, text] of Object.entries(value.meta ?? {})) headers[META + name] = toLatin1(toBytes(String(text)));
  return headers;
}

export function parseAttributes(value: ValueJSON) {
  // Events repeat the encoding among the metadata.
  const { "Content-Encoding": encoding, ...meta } = value.meta ?? {};
  return {
    contentType: value.content_type, contentEncoding: value.content_encoding ?? (encoding as string | undefined), meta,
    modified: parseTime(value.modified), expires: parseTime(value.expires),
  };
}

export function parseSibling(value: ValueJSON): Sibling {
  return new Sibling(decodeBytes(value.data ?? ""), parseAttributes(value));
}

const ZSTD_SIGNATURE = [0x28, 0xb5, 0x2f, 0xfd];

/**
 * Returns the response's Content-Encoding if its body still has it. The header stays when fetch decompresses a body, and fetch
 * does that only if it knows every coding in the list.
 */
function findRemainingEncoding({ headers, body }: Reply): string | undefined {
  const encoding = headers.get("content-encoding");
  if (!encoding) return;
  const codings = encoding.toLowerCase().split(/\s*,\s*/).filter((coding) => coding && coding !== "identity");
  const hasStoredLength = headers.get("content-length") === String(body.length);
  const isLeft = (coding: string): boolean => {
    switch (coding) {
      case "gzip": case "x-gzip": case "deflate": return false;
      case "br": return inBrowser && hasStoredLength; // Some browsers decompress it only over HTTPS.
      case "zstd": return codings.length > 1 ? hasStoredLength : ZSTD_SIGNATURE.every((byte, i) => body[i] === byte);
      default: return true;
    }
  };
  return codings.some(isLeft) ? encoding : undefined;
}

/** Returns the values in the response to a read of one key. */
export function parseSiblings(reply: Reply): Sibling[] {
  if (reply.status === 300) {
    const { siblings } = reply.json<{ siblings: (ValueJSON & { value?: string })[] }>("siblings");
    return siblings.map((s) => parseSibling({ ...s, data: { base64: s.value ?? "" } }));
  }
  if (reply.status !== 200) return [];
  const meta: [string, string][] = [];
  reply.headers.forEach((text, name) => {
    if (name.startsWith(META)) meta.push([name.slice(META.length), toName(fromLatin1(text))]);
  });
  return [new Sibling(reply.body, {
    contentType: reply.headers.get("content-type") ?? undefined,
    contentEncoding: findRemainingEncoding(reply),
    meta: meta.length > 0 ? Object.fromEntries(meta) : {},
    modified: parseTime(reply.headers.get("last-modified")),
    expires: parseTime(reply.headers.get("x-starling-expires")),
  })];
}

export function parseVersion({ headers }: Reply): Pick<Entry, "context" | "etag"> {
  // A proxy that compresses a response marks its ETag as weak, and a weak ETag never satisfies If-Match.
  return { context: headers.get(CONTEXT) ?? undefined, etag: headers.get("etag")?.replace(/^W\//, "") };
}
