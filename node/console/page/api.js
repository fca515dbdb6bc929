// HTTP requests to the server of this page: a node, or the proxy that "starling console" runs.
//
// The access token is kept in this tab's session storage, because a cookie would be sent to every port of the host.

const stored = 'starling-token';

// The link that "starling console" prints carries the token in the URL fragment, which browsers never send to a server.
const brought = new URLSearchParams(location.hash.slice(1)).get('token');
if (brought) {
  sessionStorage.setItem(stored, brought);
  history.replaceState(null, '', '/#/');
}

export const hasToken = () => sessionStorage.getItem(stored) !== null;

export function setToken(token) {
  if (token) sessionStorage.setItem(stored, token);
  else sessionStorage.removeItem(stored);
}

// RequestError reports a failed request. status is the HTTP status, or 0 if the node did not respond.
export class Refusal extends Error {
  constructor(status, told) {
    super(told.message ?? 'the node is not responding');
    this.status = status;
    this.code = told.code;
    this.outcome = told.outcome;
  }
}

export async function request(method, path, { body, headers = {}, patience = 15000 } = {}) {
  const token = sessionStorage.getItem(stored);
  if (token) headers = { ...headers, Authorization: `Bearer ${token}` };
  let answer;
  try {
    answer = await fetch(path, { method, body, headers, cache: 'no-store', credentials: 'omit', signal: AbortSignal.timeout(patience) });
  } catch {
    throw new Refusal(0, {});
  }
  if (answer.ok || answer.status === 300) return answer;
  let told = {};
  try {
    told = await answer.json();
  } catch { /* a proxy may send an error body that is not JSON */ }
  throw new Refusal(answer.status, { message: `status ${answer.status}`, ...told });
}

export const get = async (path, options) => (await request('GET', path, options)).json();

export const post = (path, options) => request('POST', path, options);

// encodeKeyPath percent-encodes a "bucket/key" that the user has typed. The key may contain any character.
export function pathOf(typed) {
  const slash = typed.indexOf('/');
  return `${encodeURIComponent(typed.slice(0, slash))}/${encodeURIComponent(typed.slice(slash + 1))}`;
}

// decodeKeyPath is the inverse of encodeKeyPath. It returns the path in the form that a user would type.
export function nameOf(path) {
  try {
    return decodeURIComponent(path);
  } catch { // the key is not valid UTF-8
    return path;
  }
}
