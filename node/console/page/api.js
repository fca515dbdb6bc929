// HTTP requests to the server of this page: a node, or the proxy that "starling console" runs.
//
// The access token is kept in this tab's session storage, because a cookie would be sent to every port of the host.
import { h } from './dom.js';

const tokenKey = 'starling-token';

// The key of "starling console" has this prefix. It is worthless once that command ends, so it is kept in local storage,
// where a link that is opened in a new tab finds it.
const consoleKeyPrefix = 'console-';

// isValidToken reports whether a text can be sent in a header.
export const isValidToken = (token) => /^[ -~]+$/.test(token);

// takeLinkToken stores the token in the link that "starling console" prints. It is in the URL fragment, which browsers never
// send to a server.
export function takeLinkToken() {
  const token = /^#token=(.*)/.exec(location.hash)?.[1];
  if (token === undefined) return;
  if (window.isSecureContext && isValidToken(token)) setToken(token);
  history.replaceState(null, '', '/#/');
}

const readToken = () => sessionStorage.getItem(tokenKey) ?? localStorage.getItem(tokenKey);

export const hasToken = () => readToken() !== null;

export function setToken(token) {
  sessionStorage.removeItem(tokenKey);
  (token.startsWith(consoleKeyPrefix) ? localStorage : sessionStorage).setItem(tokenKey, token);
}

// RequestError reports a failed request. status is the HTTP status, or 0 if the node did not respond.
export class RequestError extends Error {
  constructor(status, details, headers) {
    super(details.code === 'no_route' ? 'the node runs an older release, which lacks this feature' : details.message ?? 'the node is not responding');
    if (details.outcome === 'unknown') this.message += '; the change may still take effect';
    this.status = status;
    this.headers = headers;
    this.code = details.code;
    this.outcome = details.outcome;
  }
}

/** @type {(method: string, path: string, options?: { body?: string | Uint8Array, headers?: object, timeout?: number }) => Promise<Response>} */
export async function request(method, path, { body, headers = {}, timeout = 15000 } = {}) {
  const token = readToken();
  if (token) headers = { ...headers, Authorization: `Bearer ${token}` };
  let response;
  try {
    response = await fetch(`/v1${path}`, { method, body, headers, cache: 'no-store', credentials: 'omit', signal: AbortSignal.timeout(timeout) });
  } catch {
    throw new RequestError(0, method === 'GET' ? {} : { outcome: 'unknown' });
  }
  if (response.ok || response.status === 300) return response;
  let details = {};
  try {
    details = await response.json();
  } catch { /* a proxy may send an error body that is not JSON */ }
  throw new RequestError(response.status, { message: `status ${response.status}`, ...details }, response.headers);
}

export const get = async (path, options) => (await request('GET', path, options)).json();

export const post = (path, options) => request('POST', path, options);

// nodePath returns the path at which the node that serves this page forwards a request to the named node.
export const nodePath = (name, path) => `/node/${encodeURIComponent(name)}${path}`;

const maxOverdue = 10000; // milliseconds after its interval for which a Feed still shows a value

// Feed holds the latest result of a request that a page repeats. It keeps a failure to itself, so that a missing role or
// an unreachable node affects only one card of the page.
export class Feed {
  /** @type {any} */
  value;

  /** @type {RequestError | null} */
  error = null;

  constructor(seconds, fetchValue) {
    Object.assign(this, { seconds, fetchValue, due: 0 });
  }

  // update calls fetchValue with args, unless it has done so with the same args within the feed's interval.
  async update(...args) {
    if (Date.now() < this.due && args.join() === this.args) return;
    if (args.join() !== this.args || Date.now() > this.due + maxOverdue) Object.assign(this, { value: undefined, error: null, loaded: false });
    Object.assign(this, { due: Date.now() + 1000 * this.seconds, args: args.join() });
    try {
      Object.assign(this, { value: await this.fetchValue(...args), error: null, loaded: true });
    } catch (error) {
      Object.assign(this, { value: undefined, error });
    }
  }

  expire() {
    this.due = Date.now();
  }

  // view displays the value with the function show, or else the reason why there is no value.
  view(show) {
    if (this.error) return h('p', { class: 'notice bad' }, this.error.message);
    return this.loaded ? show(this.value) : h('p', { class: 'muted' }, 'Loading …');
  }
}
