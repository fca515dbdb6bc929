import { get, hasToken, setToken } from './api.js';
import { h, morphChildren } from './dom.js';
import { buildFaultNotice, fetchProcesses } from './faults.js';
import { clusterHealth } from './health.js';
import { statusIcon } from './icons.js';
import * as cluster from './cluster.js';
import * as load from './load.js';
import * as data from './data.js';
import * as key from './key.js';
import * as siblings from './siblings.js';
import * as repairs from './repairs.js';

const pages = { '': cluster, load, data, key, siblings, healing: repairs }; // by URL fragment
const pollInterval = 2000; // milliseconds between polls

const [top, main, foot] = ['top', 'main', 'foot'].map((id) => document.getElementById(id));

// visit counts the user's navigations, so that a page can tell when it has been opened again.
const state = { nodes: null, processes: [], failed: null, route: [], visit: 0, others: [], draw, refresh };

const currentPage = () => pages[state.route[0]] ?? cluster;

function readRoute() {
  const [name, ...rest] = location.hash.replace(/^#\/?/, '').split('/');
  state.route = [name, rest.join('/')];
  state.visit++;
  state.pageError = null;
}

function draw() {
  const page = currentPage();
  document.title = `${page.title} – Starling`;
  morphChildren(top, header(page));
  morphChildren(main, content(page));
  morphChildren(foot, state.nodes ? [h('span', {}, `Reported by ${state.nodes.node}. Cluster ${state.nodes.cluster_id.slice(0, 8)}, layout ${state.nodes.layout}, authentication ${{ open: 'off', local: 'on for other machines', closed: 'on' }[state.nodes.access ?? 'open'] ?? state.nodes.access}.`)] : []);
}

function header(page) {
  const health = state.nodes && clusterHealth(state.nodes);
  return [
    h('a', { class: 'brand', href: '#/' }, h('img', { src: '/console/icon.svg', alt: '', width: 26, height: 26 }), 'Starling'),
    h('nav', { 'aria-label': 'Pages' }, Object.entries(pages).map(([name, p]) => h('a', { href: `#/${name}`, 'aria-current': p === page && 'page' }, p.title))),
    health && page !== cluster && h('a', { class: `health ${health.level}`, href: '#/' }, statusIcon(health.level), health.title),
  ].filter(Boolean);
}

function content(page) {
  if (state.failed?.status === 401 || state.failed?.status === 403) return [loginForm()];
  if (!state.nodes) return state.failed ? [unreachableNotice()] : [h('p', { class: 'muted' }, 'Loading …')];
  return [state.nodes.dev && buildFaultNotice(state), state.failed && unreachableNotice(), state.pageError && h('p', { class: 'notice bad' }, state.pageError), ...page.view(state)].flat().filter(Boolean);
}

// unreachableNotice reports that the node serving this page is not responding, and links to the console on other nodes.
function unreachableNotice() {
  return h('section', { class: 'notice bad' }, h('strong', {}, `${state.nodes?.node ?? 'The node'}, which serves this page, is not responding.`),
    state.others.length > 0 && [' Continue on ', state.others.slice(0, 5).map((n, i) => [i > 0 && ', ', h('a', { href: n.url }, n.name)]), '.']);
}

// loginForm asks for an access token. It is shown when the cluster has authentication on.
function loginForm() {
  const submit = (event) => {
    event.preventDefault();
    setToken(new FormData(event.target).get('token').trim());
    refresh();
  };
  return h('form', { class: 'card login', onsubmit: submit },
    h('h1', {}, hasToken() ? 'The token was rejected' : 'This cluster requires authentication'),
    h('p', {}, state.failed.message),
    h('p', {}, 'Run ', h('code', {}, 'starling console --secret-file FILE'), ' on a machine that has the cluster secret, or enter an access token here. The token is stored only in this tab.'),
    h('div', { 'data-keep': true }, h('label', {}, 'Access token ', h('input', { name: 'token', type: 'password', autocomplete: 'off', required: true }))),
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

let pollTimer;
let polling = Promise.resolve();

// refresh polls the cluster as soon as any poll in progress has finished, and keeps polling while the
// tab is visible.
function refresh() {
  clearTimeout(pollTimer);
  polling = polling.then(poll).finally(() => {
    clearTimeout(pollTimer);
    if (!document.hidden) pollTimer = setTimeout(refresh, pollInterval);
  });
  return polling;
}

async function poll() {
  try {
    state.nodes = await get('/nodes');
    state.failed = null;
    state.others = otherConsoles(state.nodes);
    state.processes = state.nodes.dev ? await fetchProcesses() : [];
  } catch (error) {
    state.failed = error;
  }
  const { visit } = state;
  let pageError = null;
  try {
    if (!state.failed) await currentPage().load?.(state);
  } catch (error) {
    pageError = error.message;
  }
  if (visit === state.visit) state.pageError = pageError;
  draw();
}

window.addEventListener('hashchange', () => { readRoute(); if (state.nodes) draw(); refresh(); });
window.addEventListener('resize', draw);
document.addEventListener('visibilitychange', () => { if (!document.hidden) refresh(); });
readRoute();
draw();
refresh();
