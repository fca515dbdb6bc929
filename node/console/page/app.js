import { get, hasToken, setToken } from './api.js';
import { h, morphChildren } from './dom.js';
import { verdictOf } from './health.js';
import { mark } from './icons.js';
import * as cluster from './cluster.js';
import * as load from './load.js';
import * as key from './key.js';
import * as siblings from './siblings.js';
import * as healing from './repairs.js';

const pages = { '': cluster, load, key, siblings, healing };
const pause = 2000; // milliseconds between two looks

const [top, main, foot] = ['top', 'main', 'foot'].map((id) => document.getElementById(id));

const state = { nodes: null, failed: null, route: [], others: [], draw, refresh };

const pageOf = () => pages[state.route[0]] ?? cluster;

function readRoute() {
  const [name, ...rest] = location.hash.replace(/^#\/?/, '').split('/');
  state.route = [name, rest.join('/')];
}

function draw() {
  const page = pageOf();
  document.title = `${page.title} – Starling`;
  morphChildren(top, header(page));
  morphChildren(main, content(page));
  morphChildren(foot, state.nodes ? [h('span', {}, `Told by ${state.nodes.node}. Cluster ${state.nodes.cluster_id.slice(0, 8)}, layout ${state.nodes.layout}, access ${state.nodes.access ?? 'open'}.`)] : []);
}

function header(page) {
  const health = state.nodes && verdictOf(state.nodes);
  return [
    h('a', { class: 'brand', href: '#/' }, h('img', { src: '/console/icon.svg', alt: '', width: 26, height: 26 }), 'Starling'),
    h('nav', { 'aria-label': 'Pages' }, Object.entries(pages).map(([name, p]) => h('a', { href: `#/${name}`, 'aria-current': p === page && 'page' }, p.title))),
    health && page !== cluster && h('a', { class: `health ${health.level}`, href: '#/' }, mark(health.level), health.title),
  ].filter(Boolean);
}

function content(page) {
  if (state.failed?.status === 401 || state.failed?.status === 403) return [door()];
  if (!state.nodes) return state.failed ? [lost()] : [h('p', { class: 'quiet' }, 'Asking the nodes …')];
  return [state.failed && lost(), state.wrong && h('p', { class: 'notice bad' }, state.wrong), ...page.view(state)].flat().filter(Boolean);
}

// lost says that the node behind the page is gone, and where others serve the same.
function lost() {
  return h('section', { class: 'notice bad' }, h('strong', {}, `${state.nodes?.node ?? 'The node'}, which serves this page, does not answer.`),
    state.others.length > 0 && [' Go on at ', state.others.slice(0, 5).map((n, i) => [i > 0 && ', ', h('a', { href: n.url }, n.name)]), '.']);
}

// door takes the token of who comes to a closed cluster.
function door() {
  const enter = (event) => {
    event.preventDefault();
    setToken(new FormData(event.target).get('token').trim());
    refresh();
  };
  return h('form', { class: 'card door', onsubmit: enter },
    h('h1', {}, hasToken() ? 'The token does not open this' : 'This cluster is closed'),
    h('p', {}, state.failed.message),
    h('p', {}, 'Run ', h('code', {}, 'starling console --secret-file FILE'), ' where the secret of the cluster is; or show an access token here. It stays in this tab.'),
    h('div', { 'data-keep': true }, h('label', {}, 'Access token ', h('input', { name: 'token', type: 'password', autocomplete: 'off', required: true }))),
    h('div', { class: 'buttons' }, h('button', { class: 'main' }, 'Open')));
}

// elsewhere lists the other nodes that take operators where this page was opened.
function elsewhere(nodes) {
  return nodes.nodes.filter((n) => n.name !== nodes.node && n.silent === undefined && n.admin_addr)
    .map((n) => ({ name: n.name, url: `${location.protocol}//${n.admin_addr}/${location.hash}` }));
}

let next;
let looking = Promise.resolve();

// refresh looks at the cluster, after a look that is under way, and then again and again while
// somebody sees the page.
function refresh() {
  clearTimeout(next);
  looking = looking.then(look).finally(() => {
    clearTimeout(next);
    if (!document.hidden) next = setTimeout(refresh, pause);
  });
  return looking;
}

async function look() {
  const page = pageOf();
  try {
    state.nodes = await get('/nodes');
    state.failed = null;
    state.others = elsewhere(state.nodes);
  } catch (failed) {
    state.failed = failed;
  }
  state.wrong = null;
  if (!state.failed) {
    try {
      await page.load?.(state);
    } catch (failed) {
      state.wrong = failed.message;
    }
  }
  draw();
}

window.addEventListener('hashchange', () => { readRoute(); if (state.nodes) draw(); refresh(); });
window.addEventListener('resize', draw);
document.addEventListener('visibilitychange', () => { if (!document.hidden) refresh(); });
readRoute();
draw();
refresh();
