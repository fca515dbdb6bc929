// HTTP requests to the server of this page: a node, or the proxy that "starling console" runs.
//
// The access token is kept in this tab's session storage, because a cookie would be sent to every port of the host.

const tokenKey = 'starling-token';

// The link that "starling console" prints carries the token in the URL fragment, which browsers never send to a server.
const linkToken = new URLSearchParams(location.hash.slice(1)).get('token');
if (linkToken) {
  sessionStorage.setItem(tokenKey, linkToken);
  history.replaceState(null, '', '/#/');
}

export const hasToken = () => sessionStorage.getItem(tokenKey) !== null;

export function setToken(token) {
  if (token) sessionStorage.setItem(tokenKey, token);
  else sessionStorage.removeItem(tokenKey);
}

// RequestError reports a failed request. status is the HTTP status, or 0 if the node did not respond.
export class RequestError extends Error {
  constructor(status, details) {
    super(details.message ?? 'the node is not responding');
    this.status = status;
    this.code = details.code;
    this.outcome = details.outcome;
  }
}

export async function request(method, path, { body, headers = {}, timeout = 15000 } = {}) {
  const token = sessionStorage.getItem(tokenKey);
  if (token) headers = { ...headers, Authorization: `Bearer ${token}` };
  let response;
  try {
    response = await fetch(path, { method, body, headers, cache: 'no-store', credentials: 'omit', signal: AbortSignal.timeout(timeout) });
  } catch {
    throw new RequestError(0, {});
  }
  if (response.ok || response.status === 300) return response;
  let details = {};
  try {
    details = await response.json();
  } catch { /* a proxy may send an error body that is not JSON */ }
  throw new RequestError(response.status, { message: `status ${response.status}`, ...details });
}

export const get = async (path, options) => (await request('GET', path, options)).json();

export const post = (path, options) => request('POST', path, options);

// encodeKeyPath percent-encodes a "bucket/key" that the user has typed. The key may contain any character.
export function encodeKeyPath(typed) {
  const slash = typed.indexOf('/');
  return `${encodeURIComponent(typed.slice(0, slash))}/${encodeURIComponent(typed.slice(slash + 1))}`;
}

// decodeKeyPath is the inverse of encodeKeyPath. It returns the path in the form that a user would type.
export function decodeKeyPath(path) {
  try {
    return decodeURIComponent(path);
  } catch { // the key is not valid UTF-8
    return path;
  }
}
