// @ts-check
// The address of a view, #/PAGE/PATH?PARAMETERS, and the scroll position of each entry in the browser's history.
import { percentDecode, percentEncode } from './names.js';

/**
 * The path and the parameters stay percent-encoded. visit changes whenever the user opens another page or path, but not with
 * the parameters.
 */
export const route = { page: '', path: '', params: /** @type {Map<string, string>} */ (new Map()), visit: 0 };

/** @typedef {Record<string, string | number | false | undefined>} Changes */

const maxRestoreTime = 10_000; // milliseconds for which a page may take to grow to its former scroll position

let onChange = () => {};
let entry = ''; // identifies the current entry of the history
/** @type {{ top: number, until: number } | null} */
let restoring = null;

/** @param {string} name */
export const getParam = (name) => route.params.get(name) ?? '';

/**
 * getNumberParam returns 0 unless the parameter is a whole number.
 * @param {string} name
 */
export const getNumberParam = (name) => (/^\d{1,15}$/.test(getParam(name)) ? Number(getParam(name)) : 0);

/**
 * buildAddress returns the current address with some parameters changed. An empty or zero value removes a parameter.
 * @param {Changes} changes
 */
function buildAddress(changes) {
  const query = Object.entries({ ...Object.fromEntries(route.params), ...changes }).filter(([, value]) => value).map((pair) => pair.join('='));
  return `#/${route.page}${route.path && `/${route.path}`}${query.length > 0 ? `?${query.join('&')}` : ''}`;
}

/**
 * setParams adds an entry to the history, and draws its view before it returns.
 * @param {Changes} changes percent-encoded values
 */
export function setParams(changes) {
  const address = buildAddress(changes);
  if (address !== location.hash) history.pushState(null, '', address);
  followAddress();
}

function saveScroll() {
  if (entry) sessionStorage.setItem(`scroll ${entry}`, String(restoring?.top ?? scrollY));
}

function followAddress() {
  saveScroll();
  const [, page, path, query] = /^#?\/?([^/?]*)\/?([^?]*)\??(.*)$/s.exec(location.hash) ?? [];
  const isNewVisit = page !== route.page || path !== route.path;
  // Anyone can write an address, so its values are encoded again before they become part of a request.
  const params = new Map([...query.matchAll(/([\w-]+)=([^&]*)/g)].map(([, name, value]) => [name, percentEncode(percentDecode(value))]));
  Object.assign(route, { page, path, params, visit: route.visit + Number(isNewVisit) });
  if (!history.state?.entry) history.replaceState({ entry: String(Math.random()) }, '');
  ({ entry } = history.state);
  const saved = sessionStorage.getItem(`scroll ${entry}`);
  restoring = saved === null ? null : { top: Number(saved), until: Date.now() + maxRestoreTime };
  if (isNewVisit) scrollTo(0, 0);
  onChange();
}

/**
 * restoreScroll returns to the position at which the user left this view. It is called after each draw, because a page
 * reaches its height only when its data arrives.
 * @param {boolean} isLoaded
 */
export function restoreScroll(isLoaded) {
  if (!restoring) return;
  scrollTo(0, restoring.top);
  if ((isLoaded && Math.abs(scrollY - restoring.top) < 1) || Date.now() > restoring.until) restoring = null;
}

/**
 * startRouting calls listener for the current address, and after each change.
 * @param {() => void} listener
 */
export function startRouting(listener) {
  onChange = listener;
  history.scrollRestoration = 'manual';
  addEventListener('hashchange', followAddress);
  addEventListener('pagehide', saveScroll);
  for (const input of ['wheel', 'pointerdown', 'keydown']) addEventListener(input, () => { restoring = null; }, { passive: true });
  followAddress();
}
