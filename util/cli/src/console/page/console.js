// Start of the console: the session, the choice of view, and the verdict in the header.

import { about, fill, h, problem, Problem, request, source, sources } from './parts.js';
import * as views from './views.js';

const POLL_MS = 5000;
const byId = (id) => document.getElementById(id);
const main = document.querySelector('main');

/** The current view. It may have `overview`, which is called with each new state of the cluster. */
let view = null;
/** The latest state of the cluster, or the error in its place. */
let overview = null;

function route() {
  const [name, argument] = location.hash.slice(2).split('/');
  const links = [...document.querySelectorAll('nav a')];
  const current = links.find((link) => link.hash === `#/${name}`) ?? links[0];
  for (const link of links) link.ariaCurrent = link === current ? 'page' : null;
  const title = current.firstChild.data.trim();
  document.title = `${title} · dstack console`;
  view = views[current.hash.slice(2)](argument);
  fill(main, view.content);
  if (overview) view.overview?.(overview);
  window.scrollTo(0, 0);
}

async function poll() {
  if (!document.hidden || !overview) {
    overview = await request('/api/cluster').catch((error) => error);
    // An old verdict must not outlive the console.
    const verdict = overview.verdict ?? 'NO CONNECTION';
    if (byId('verdict').textContent !== verdict) fill(byId('verdict'), verdict).className = `pill ${views.verdictTone(overview)}`;
    fill(byId('pending-count'), overview.pending || null);
    view.overview?.(overview);
  }
  setTimeout(poll, POLL_MS);
}

async function start() {
  const token = location.hash.match(/^#token=(\w+)$/)?.[1];
  if (token) {
    history.replaceState(null, '', '/#/cluster');
    // Unlike a cookie, this storage belongs to one port and one tab.
    sessionStorage.setItem('secret', (await request('/session', 'POST', token)).secret);
  }
  Object.assign(about, await request('/api/about'));
  fill(byId('cluster-id'), `${about.cluster_id.slice(0, 8)}…`).title = `cluster ${about.cluster_id}`;
  fill(byId('sources'), Object.entries(sources()).map(([kind, [, meaning]]) => h('p', source(kind), meaning)));
  if (about.quorum < about.threshold) {
    const what = `only ${about.quorum} of the ${about.threshold} nodes that must agree are asked, so what you see may be false`;
    fill(byId('notice'), problem(new Problem(what, 'start `dstack console` with more nodes')));
  }
  route();
  poll();
}

addEventListener('hashchange', () => {
  // A new link for the same port changes only the fragment.
  if (location.hash.startsWith('#token=')) return location.reload();
  if (!view) return;
  route();
  main.focus({ preventScroll: true });
});
start().catch((error) => fill(main, problem(error)));
