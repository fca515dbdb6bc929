// @ts-check
// Reading a key's values in order to replace them, and storing the replacement with their expiry time and metadata.
import { get, post, request, RequestError } from './api.js';
import { parseParts } from './value.js';

/**
 * A Value's expiry time is in milliseconds on the browser's clock, or Infinity. Its headers are those that are stored with it.
 * @typedef {{ data: Uint8Array, headers: Record<string, string>, expires: number, modified?: string, dot?: string }} Value
 */

/**
 * A Version is the result of one read: the values, and the causal context with which a write replaces exactly these.
 * @typedef {{ path: string, values: Value[], context: string, etag: string }} Version
 */

const storedHeader = /^(content-type|content-encoding|x-starling-meta-.+)$/;

/**
 * @param {string} path a percent-encoded "bucket/key"
 * @returns {Promise<Version>}
 */
export async function fetchVersion(path, query = '') {
  let response;
  try {
    response = await request('GET', `/kv/${path}${query}`, { headers: { Accept: 'multipart/mixed' } }); // JSON cannot carry metadata that is not UTF-8
  } catch (error) {
    if (error instanceof RequestError && error.code === 'not_found') return { path, values: [], context: '', etag: '' };
    throw error;
  }
  const body = new Uint8Array(await response.arrayBuffer());
  const parts = response.status === 300 ? parseParts(body) : [{ headers: response.headers, data: body }];
  const skew = Date.now() - (Date.parse(response.headers.get('Date') ?? '') || Date.now()); // how far the browser's clock is ahead of the node's
  const values = parts.map(({ headers, data }) => ({
    data,
    dot: headers.get('X-Starling-Dot') ?? '',
    modified: headers.get('Last-Modified') ?? '',
    expires: Date.parse(headers.get('X-Starling-Expires') ?? '') + skew || Infinity,
    headers: Object.fromEntries([...headers].filter(([name]) => storedHeader.test(name))),
  }));
  return { path, values, context: response.headers.get('X-Starling-Context') ?? '', etag: response.headers.get('ETag') ?? '' };
}

/**
 * deriveValue returns a replacement for values. It has the metadata that they all share, and the latest of their expiry times.
 * @param {Value[]} values
 * @param {Uint8Array} data
 * @param {string} contentType
 * @returns {Value}
 */
export function deriveValue(values, data, contentType) {
  const shared = Object.entries(values[0]?.headers ?? {}).filter(([name, text]) => name.startsWith('x-') && values.every((v) => v.headers[name] === text));
  return {
    data,
    headers: { ...Object.fromEntries(shared), ...(contentType && { 'content-type': contentType }) },
    expires: values.length > 0 ? Math.max(...values.map((v) => v.expires)) : Infinity,
  };
}

/**
 * formatTTL returns the time until an expiry, within the 1 s to 10 years that nodes accept.
 * @param {number} expires
 */
const formatTTL = (expires) => (expires === Infinity ? 'never' : `${Math.min(Math.max(expires - Date.now(), 1000), 10 * 365 * 24 * 3600 * 1000)}ms`);

/**
 * restoreExpiry sets the expiry of the whole key in the two cases that a PUT cannot express: a value that must not get the
 * bucket's default TTL, and a key whose collections must expire with it.
 * @param {string} path
 * @param {number} expires
 */
async function restoreExpiry(path, expires) {
  const isNeeded = expires === Infinity ? (await get(`/expire/${path}`)).expires
    : (await get(`/explain/${path}`)).preference.some((/** @type {{ collections?: unknown }} */ replica) => replica.collections);
  if (isNeeded) await post(`/expire/${path}`, { body: JSON.stringify({ ttl: formatTTL(expires) }) });
}

// ChangedError reports that nothing was stored, because the key differs from the version that the user has seen.
export class ChangedError extends Error {
  /** @param {Version} version the key's current version */
  constructor(version) {
    super(`Nothing was stored, because the key has ${version.values.length > 0 ? 'changed' : 'been deleted or has expired'} since you opened it.`);
    this.version = version;
  }
}

/**
 * replaceValues stores a value in place of those that the user has seen, and returns the number of values that the key then
 * has. It throws a ChangedError if the key has other values.
 * @param {Version} seen
 * @param {(values: Value[]) => Value} buildValue gets the values as just read, because their expiry can change without the ETag
 * @param {{ read?: typeof fetchVersion, send?: typeof request, isConditional?: boolean }} options
 */
export async function replaceValues(seen, buildValue, { read = fetchVersion, send = request, isConditional = true } = {}) {
  const version = await read(seen.path);
  const { path, values, context, etag } = version;
  if (etag !== seen.etag) throw new ChangedError(version);
  const value = buildValue(values);
  const condition = isConditional && (etag ? { 'If-Match': etag } : { 'If-None-Match': '*' });
  const headers = { ...value.headers, ...condition, ...(context && { 'X-Starling-Context': context }) };
  const query = new URLSearchParams(value.expires === Infinity ? {} : { ttl: formatTTL(value.expires) });
  if (isConditional && !etag) query.set('exclusive', 'false'); // an exclusive write is not possible in every bucket
  const response = await send('PUT', `/kv/${path}${query.size > 0 ? `?${query}` : ''}`, { body: value.data, headers }).catch(async (error) => {
    throw error.status === 412 && error.outcome !== 'unknown' ? new ChangedError(await read(path)) : error;
  });
  const count = Number(response.headers.get('X-Starling-Siblings') ?? 1);
  if (count === 1 && values.length > 0) {
    await restoreExpiry(path, value.expires).catch((error) => {
      throw new Error(`The value is stored, but check the key’s TTL: ${error.message}`);
    });
  }
  return count;
}
