import { get, hasToken, isValidToken, setToken, takeLinkToken } from './api.js';
import { closeDialog } from './dialog.js';
import { clock, duration, h, morphChildren } from './dom.js';
import { buildFaultNotice, fetchProcesses } from './faults.js';
import { addPendingHints, clusterHealth } from './health.js';
import { statusIcon } from './icons.js';
import { restoreScroll, route, startRouting } from './route.js';
import * as cluster from './cluster.js';
import * as load from './load.js';
import * as data from './data.js';
import * as key from './key.js';
import * as siblings from './siblings.js';
import * as repairs from './repairs.js';

const pages = { '': cluster, load, data, key, siblings, healing: repairs }; // by URL fragment
const pollInterval = 2000; // milliseconds between polls
const maxNodesAge = 6000; // milliseconds after which the last response of /nodes is stale
const maxPageAge = 10000; // the same for a page's own data, which may wait for slow replicas

const [top, main, foot] = ['top', 'main', 'foot'].map((id) => document.getElementById(id));

// nodesAt and pageAt are the times of the last successful poll and page load. pageAt starts when the page is opened.
const state = { nodes: null, nodesAt: 0, processes: [], failed: null, pageAt: 0, pageError: null, isStale: false, draw, refresh };

const missingPage = { title: 'No such page', view: () => [h('h1', {}, 'No such page'), h('p', {}, 'Check the address, or choose a page above.')] };

const currentPage = () => (Object.hasOwn(pages, route.page) ? pages[route.page] : missingPage);

const areNodesStale = () => Boolean(state.failed) || Date.now() - state.nodesAt > maxNodesAge;

const isPageStale = () => Boolean(state.pageError) || Date.now() - state.pageAt > maxPageAge;

const needsLogin = () => state.failed?.status === 401 || state.failed?.status === 403;

function draw() {
  const page = currentPage();
  state.isStale = areNodesStale();
  document.title = `${page.title} – Starling`;
  main.classList.toggle('stale', Boolean(state.nodes) && !needsLogin() && (state.isStale || isPageStale()));
  morphChildren(top, header(page));
  morphChildren(main, content(page));
  restoreScroll(!loads.has(page));
  morphChildren(foot, state.nodes ? [h('span', {}, `Reported by ${state.nodes.node}. Cluster ${state.nodes.cluster_id.slice(0, 8)}, layout ${state.nodes.layout}, authentication ${{ open: 'off', local: 'on for other machines', closed: 'on' }[state.nodes.access ?? 'open'] ?? state.nodes.access}.`)] : []);
}

function header(page) {
  const health = state.nodes && clusterHealth(state.nodes, state.isStale);
  return [
    h('a', { class: 'brand', href: '#/' }, h('img', { src: '/console/icon.svg', alt: '', width: 26, height: 26 }), 'Starling'),
    h('nav', { 'aria-label': 'Pages' }, Object.entries(pages).map(([name, p]) => h('a', { href: `#/${name}`, 'aria-current': p === page && 'page' }, p.title))),
    health && page !== cluster && h('a', { class: `health ${health.level}`, href: '#/' }, statusIcon(health.level), health.title),
  ].filter(Boolean);
}

function content(page) {
  if (needsLogin()) return [state.failed.headers?.get('WWW-Authenticate')?.includes('realm="starling console"') ? missingKeyCard() : loginForm()];
  if (!state.nodes) return state.failed ? [staleNotice()] : [h('p', { class: 'muted' }, 'Loading …')];
  // The notices share one element, so that the rest of the page keeps its focus when one appears.
  const notices = h('div', { id: 'notices', class: 'stack' }, (state.isStale || isPageStale()) && staleNotice(), state.nodes.dev && buildFaultNotice(state));
  try {
    return [notices, ...page.view(state)].flat().filter(Boolean);
  } catch (error) {
    reportError(error);
    return [notices, h('p', { class: 'notice bad' }, `This page cannot be shown: ${error.message}`)];
  }
}

// staleNotice says why the page is not being updated, and how old it is. It links to the console on other nodes.
function staleNotice() {
  const node = `${state.nodes?.node ?? 'The node'}, which serves this page,`;
  const since = state.isStale ? state.nodesAt : state.pageAt;
  const error = state.failed ?? (!state.isStale && state.pageError);
  const others = state.nodes && state.isStale ? otherConsoles(state.nodes).slice(0, 5) : [];
  return h('section', { class: `notice ${error ? 'bad' : 'warn'}`, id: 'stale' },
    h('strong', {}, error ? (error.status === 0 ? `${node} is not responding.` : `The page cannot be updated: ${error.message.replace(/\.$/, '')}.`) : `${node} has not responded yet.`),
    state.nodes && ` Anything below is from ${clock(since / 1000)}, ${duration((Date.now() - since) / 1000)} ago.`,
    others.length > 0 && [' Continue on ', others.map((n, i) => [i > 0 && ', ', h('a', { href: n.url }, n.name)]), '.']);
}

// missingKeyCard is shown under "starling console", which accepts only its own key.
const missingKeyCard = () => h('section', { class: 'card login' }, h('h1', {}, 'Open the console’s full address'),
  h('p', {}, 'Open the address that ', h('code', {}, 'starling console'), ' printed. It contains a key, which changes whenever the command starts.'));

// loginForm asks for an access token. It is shown when the cluster has authentication on.
function loginForm() {
  const submit = (event) => {
    event.preventDefault();
    const token = new FormData(event.target).get('token').trim();
    event.target.querySelector('.hint').textContent = isValidToken(token) ? '' : 'A token has only ASCII letters, digits and punctuation. Copy it again.';
    if (!isValidToken(token)) return;
    setToken(token);
    refresh();
  };
  return h('form', { class: 'card login', onsubmit: submit },
    h('h1', {}, hasToken() ? 'The token was rejected' : 'This cluster requires authentication'),
    h('p', {}, state.failed.message),
    h('p', {}, 'Run ', h('code', {}, 'starling console --secret-file FILE'), ' on a machine that has the cluster secret, or enter an access token here. The token is stored only in this tab.'),
    h('div', { 'data-keep': true }, h('label', {}, 'Access token ', h('input', { name: 'token', type: 'password', autocomplete: 'off', required: true })), h('p', { class: 'hint', role: 'alert' })),
    !window.isSecureContext && h('div', { 'data-keep': true },
      h('p', { class: 'notice bad' }, 'This page uses plain HTTP, so anyone on the network could read the token. Open it with HTTPS, or use ', h('code', {}, 'starling console'), '.'),
      h('label', {}, h('input', { name: 'unencrypted', type: 'checkbox', required: true }), ' Send the token unencrypted')),
    h('div', { class: 'buttons' }, h('button', { class: 'main' }, 'Sign in')));
}

// otherConsoles returns links to the current page on the other reachable nodes.
function otherConsoles(nodes) {
  return nodes.nodes.filter((n) => n.name !== nodes.node && n.silent === undefined && n.admin_addr)
    .map((n) => ({ name: n.name, url: `${location.protocol}//${n.admin_addr}/${location.hash}` }));
}

const loads = new Map(); // the latest unfinished load of each page

// loadPage fetches the data of the current page, after any load of that page that is in progress.
function loadPage() {
  const [page, { visit }] = [currentPage(), route];
  const run = async () => {
    if (visit !== route.visit || !state.nodes || state.failed) return;
    let outcome;
    try {
      await page.load?.(state);
      outcome = { pageError: null, pageAt: Date.now() };
    } catch (error) {
      outcome = { pageError: error };
    }
    if (visit === route.visit) Object.assign(state, outcome);
  };
  const load = (loads.get(page)?.then(run) ?? run()).finally(() => {
    if (loads.get(page) === load) loads.delete(page);
    draw();
  });
  loads.set(page, load);
  return load;
}

let pollTimer;
let polling = Promise.resolve();

// poll fetches the state of the nodes after any poll in progress, and repeats that while the tab is visible. It never
// waits for a page, whose requests may be slow while the cluster has a fault.
function poll() {
  clearTimeout(pollTimer);
  polling = polling.then(fetchNodes).then(() => {
    clearTimeout(pollTimer);
    if (!document.hidden) pollTimer = setTimeout(() => poll().then(() => (loads.has(currentPage()) ? draw() : loadPage())), pollInterval);
  });
  return polling;
}

async function fetchNodes() {
  try {
    const nodes = addPendingHints(await get('/nodes'));
    Object.assign(state, { nodes, nodesAt: Date.now(), failed: null });
    state.processes = nodes.dev ? await fetchProcesses() : [];
  } catch (error) {
    state.failed = error;
  }
}

// refresh updates the whole page, and resolves when it has been drawn.
function refresh() {
  return poll().then(loadPage);
}

let openedVisit = -1;

function openView() {
  closeDialog(); // its question is about the previous view
  if (openedVisit !== route.visit) Object.assign(state, { pageError: null, pageAt: Date.now() });
  openedVisit = route.visit;
  if (state.nodes && !state.failed) loadPage();
  else refresh();
  draw();
}

document.querySelector('.skip').addEventListener('click', (event) => {
  event.preventDefault(); // the link's fragment would replace the address of the view
  main.focus();
});
window.addEventListener('resize', draw);
document.addEventListener('visibilitychange', () => {
  if (document.hidden) return;
  draw();
  refresh();
});
// Data also becomes stale while a request hangs, and then nothing else draws the page.
setInterval(() => { if (!document.hidden && (areNodesStale() || isPageStale())) draw(); }, 1000);
takeLinkToken();
window.addEventListener('hashchange', takeLinkToken);
startRouting(openView);
