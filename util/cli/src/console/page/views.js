// The views of the console. Each returns its `content`, which fills itself as answers arrive.

import {
  about, appLink, appName, apps as allApps, appsReadAt, button, duration, empty, facts, fill, h, heading, labelled, load, named, number,
  pager, pill, plot, problem, prose, request, select, sentence, source, sums, table, utc,
} from './parts.js';

// Cluster

export const verdictTone = ({ verdict }) => (verdict === 'SERVES' ? 'good' : ['DOWN', 'SHARES LOST'].includes(verdict) ? 'bad' : 'warn');

/** The region that each address reported last, so that a silent node stays in its place. */
const regions = new Map();

export function cluster() {
  const body = h('div', h('p.waiting', 'Waiting for the nodes…'));
  const content = [heading('h1', 'Cluster', source('verified', 'identity of nodes'), source('reported', 'their state')), body];
  return { content, overview: (overview) => fill(body, overview instanceof Error ? problem(overview) : clusterMap(overview)) };
}

function tile(label, value, detail, tone = 'plain') {
  return h(`div.card.tile.${tone}`, h('span', label), h('strong', value), h('small', detail));
}

function clusterMap(overview) {
  const { nodes, ready, threshold, margin, leader, epoch, epoch_age_s } = overview;
  for (const node of nodes) if (!node.error) regions.set(node.address, node.region);
  const regionOf = (node) => regions.get(node.address) ?? '';
  const names = [...new Set(nodes.map(regionOf))].sort();
  const [expires, proved] = [overview.collateral_expires_s, overview.backup_proved_age_s];
  const marginText = margin == null ? '–' : margin < 0 ? `${-margin} missing` : `${margin} may fail`;
  const marginTone = margin < 0 ? 'bad' : margin === 0 && nodes.length > 1 ? 'warn' : 'plain';
  const expiresText = expires == null ? '–' : expires > 0 ? `${duration(expires)} left` : 'expired';
  return [
    h(
      'div.tiles',
      tile('Verdict', overview.verdict, `${ready} of ${overview.members} nodes ready`, verdictTone(overview)),
      tile('Margin', marginText, `threshold ${threshold}`, marginTone),
      tile('Leader', leader == null ? 'none' : `seat ${leader}`, 'of the log'),
      tile('Shares', epoch_age_s == null ? '–' : `${duration(epoch_age_s)} old`, `epoch ${epoch ?? '–'}`),
      tile('Collateral', expiresText, 'until it expires', expiresText === 'expired' ? 'bad' : 'plain'),
      tile('Backup', proved == null ? 'none' : `${duration(proved)} ago`, 'proved by custodians', proved == null ? 'warn' : 'plain'),
    ),
    overview.next != null && h('p.card', `Next: ${overview.next}`),
    overview.findings.length > 0 && h('ul.card.findings', overview.findings.map((finding) => h('li', finding))),
    h('div.regions', names.map((name) => region(name, nodes.filter((node) => regionOf(node) === name), overview, names.length > 1))),
  ];
}

function region(name, nodes, overview, hasOthers) {
  const left = overview.ready - nodes.filter((node) => node.ready).length;
  // Without a majority the log takes no record, and then no key is released either.
  const needed = Math.max(overview.threshold, Math.floor(overview.members / 2) + 1);
  const loss = left >= needed ? h('small', 'its loss is survived') : h('small.warn', 'its loss stops all keys');
  const section = h('section.region', heading('h2', h('bdi', name || 'No region'), hasOthers && loss), h('div.nodes', nodes.map(nodeCard)));
  section.style.flexGrow = nodes.length;
  section.style.flexBasis = `${nodes.length * 17}rem`;
  return section;
}

function nodeCard(node) {
  const idle = node.is_member ? pill('warn', 'not ready') : pill('accent', node.standing);
  const state = node.error ? pill('bad', 'no answer') : node.ready ? pill('good', 'ready') : idle;
  const title = heading('h3', `Seat ${node.seat ?? '?'}`, node.role === 'leader' && pill('accent', 'leader'), state);
  const marked = (text) => (text === 'ok' ? text : h('span.warn', text));
  const { share_epoch, share_age_s, collateral_age_s } = node.status ?? {};
  const shareAge = share_age_s != null && `, ${duration(share_age_s)} old`;
  const rows = node.error ? [] : [
    ['Evidence', [node.platform, node.software_tee && h('span.warn', ', emulated')]],
    ['Share', [marked(node.share), share_epoch != null && `, epoch ${share_epoch}`, shareAge]],
    ['Collateral', collateral_age_s == null ? '–' : `${duration(collateral_age_s)} old`],
    ['Clock', [marked(node.clock), node.clock_skew_ms != null && h('span.quiet', ` (${number(node.clock_skew_ms)} ms)`)]],
    ['Log', node.log == null ? '–' : [number(node.log), node.behind > 0 && h('span.quiet', `, ${number(node.behind)} behind`)]],
    ['Version', node.version ?? '–'],
  ];
  return h('article.card.node', title, facts([['Address', h('code', node.address)], ...rows]), node.note && h('p.note', node.note));
}

// Requests

const REQUESTS_POLL_MS = 15_000;
const TOTALS_MAX = 20;
const REFUSALS_OF_NODE_MAX = 10;

export function requests() {
  let [reports, readAt] = [[], 0];
  const body = h('div');
  const redraw = () => fill(body, shown());
  const app = h('input', { type: 'search', name: 'app', placeholder: 'name or id', oninput: redraw });
  const node = select('node', [['', 'all'], ...about.addresses.map((address) => [address, address])], redraw);
  const time = select('time', [[60, 'last hour'], [10, 'last 10 minutes']], redraw);
  const shown = () => {
    const text = app.value.trim().toLowerCase();
    const wanted = (id) => !text || (id != null && (id.includes(text) || appName(id).toLowerCase().includes(text)));
    return activity(reports.filter((report) => !node.value || report.address === node.value), wanted, Number(time.value));
  };
  const read = (what) =>
    load(body, what, async () => {
      readAt = Date.now();
      [reports] = await Promise.all([request('/api/activity'), named()]);
      return shown();
    });
  read('the nodes');
  const controls = h('div.controls', labelled('App', app), labelled('Node', node), labelled('Time', time));
  const overview = () => Date.now() - readAt > REQUESTS_POLL_MS && !body.contains(document.activeElement) && read();
  return { content: [heading('h1', 'Key requests', source('reported')), controls, body], overview };
}

/** Plots, totals and refusals of the apps that are `wanted`. */
function activity(reports, wanted, minutes, { ofOneApp = false } = {}) {
  const from = (Math.floor(Date.now() / 60_000) - minutes + 1) * 60_000;
  const rows = reports.flatMap((report) => report.counts).filter((row) => row.start_ms >= from && wanted(row.app_id));
  const [released, refused] = [rows.filter((row) => row.outcome === 'ok'), rows.filter((row) => row.outcome !== 'ok')];
  const totals = sums(rows, (row) => `${row.app_id ?? ''} ${row.outcome}`);
  // Equal refusals of several nodes are shown once.
  const refusals = new Map();
  for (const { address, refusals: reported } of reports) {
    for (const it of reported.filter((it) => it.at_ms >= from && wanted(it.app_id)).slice(0, REFUSALS_OF_NODE_MAX)) {
      const key = JSON.stringify([it.code, it.app_id, it.claimed, it.expected, it.got]);
      if (!refusals.has(key)) refusals.set(key, { ...it, addresses: new Set() });
      refusals.get(key).addresses.add(address);
    }
  }
  const total = ([key, count]) => {
    const [id, outcome] = key.split(' ');
    return [appLink(id || null), outcome === 'ok' ? 'released' : h('code.bad', outcome), number(count)];
  };
  const plots = h(
    'div.plots',
    plot('Released per minute, by app', released, minutes, (row) => row.app_id, appName, 'released'),
    plot('Refused per minute, by code', refused, minutes, (row) => row.outcome, String, 'refused'),
  );
  const latest = [...refusals.values()].sort((left, right) => right.at_ms - left.at_ms).map(refusal);
  const silent = reports.filter((it) => it.error).map((it) => h('p.note', `The requests to ${it.address} are not counted: ${it.error}`));
  const uncounted = !wanted(null) && h('p.quiet', 'The plots leave out guests that do not run what the policy of their app lists.');
  if (ofOneApp) return [silent, latest, plots, uncounted];
  return [
    silent,
    plots,
    uncounted,
    latest.length > 0 && [heading('h2', 'Latest refusals'), latest],
    totals.length > 0 && [
      heading('h2', 'By app and outcome', totals.length > TOTALS_MAX && h('small', `the largest of ${number(totals.length)}`)),
      table(['App', 'Outcome', 'Requests.number'], totals.slice(0, TOTALS_MAX).map(total)),
    ],
  ];
}

const refusal = (it) =>
  h(
    'article.card.refusal',
    heading('h3', h('code.bad', it.code), appLink(it.app_id), h('small', `${utc(it.at_ms)} UTC`)),
    facts([
      ['Rule', prose(it.rule)],
      ['Expected', h('code', it.expected)],
      ['Got', h('code', it.got)],
      ['Refused by', [...it.addresses].join(', ')],
      ['To do', prose(it.remedy)],
      it.claimed && ['Caution', h('span.warn', 'anybody with a TEE can claim this app id: allow only what you have measured yourself')],
    ]),
  );

// Apps

const APPS_PER_PAGE = 50;
/** Kept while an app is opened. */
const appsSeen = { text: '', state: '', skip: 0 };

const statePill = (state) => pill(state === 'REVOKED' ? 'bad' : state === 'not registered' ? 'warn' : 'good', state);

export function apps(id) {
  if (id) return app(id);
  const [body, pages, readAt] = [h('div'), pager((skip) => show(skip)), h('span.quiet')];
  let rows = null;
  const page = (skip) => {
    Object.assign(appsSeen, { text: search.value, state: state.value, skip });
    const text = search.value.trim().toLowerCase();
    const matches = (it) => it.app_id.includes(text) || it.name?.toLowerCase().includes(text);
    const found = rows.filter((it) => matches(it) && [it.state, ''].includes(state.value));
    pages.update(skip, APPS_PER_PAGE, found.length, 'app');
    if (rows.length === 0) return empty(prose('No app is registered. `dstack policy propose` registers one.'));
    if (found.length === 0) return empty('No app matches.');
    const link = (it) => h('a', { href: `#/apps/${it.app_id}` }, h('bdi', it.name ?? '–'));
    const row = (it) => [link(it), h('code', it.app_id), statePill(it.state), it.version];
    return table(['Name', 'App id', 'State', 'Version.number'], found.slice(skip, skip + APPS_PER_PAGE).map(row));
  };
  const show = (skip) => rows && fill(body, page(skip));
  const search = h('input', { type: 'search', name: 'search', placeholder: 'name or id', value: appsSeen.text, oninput: () => show(0) });
  const state = select('state', [['', 'all'], ['in force', 'in force'], ['adopted', 'adopted'], ['REVOKED', 'revoked']], () => show(0));
  state.value = appsSeen.state;
  const read = (fresh) =>
    load(body, 'the list of apps', async () => {
      rows = await allApps({ fresh });
      readAt.textContent = `as of ${appsReadAt().toISOString().slice(11, 19)} UTC`;
      return page(fresh ? 0 : appsSeen.skip);
    });
  read(false);
  const reload = button('Reload', () => read(true));
  const controls = h('div.controls', labelled('Search', search), labelled('State', state), reload, readAt, pages.element);
  return { content: [heading('h1', 'Apps', source('agreed')), controls, body] };
}

function app(id) {
  const [policy, recent] = [h('div'), h('div')];
  if (!/^[0-9a-f]{40}$/.test(id)) return { content: problem(new Error('an app id has 40 hex digits')) };
  load(policy, 'the policy', async () => {
    const [it] = await Promise.all([request(`/api/apps/${id}`), named()]);
    const values = (field) => h('ul.values', field.values.map((value) => h('li', policyValue(value))));
    const count = it.pending === 1 ? 'One change is pending' : `${it.pending} changes are pending`;
    const rules = facts(it.policy.map((field) => [field.name, values(field)]));
    return [
      heading('h1', h('bdi', it.name ?? 'Unknown app'), statePill(it.state)),
      h('p.subtitle', h('code', id), ` · version ${it.version} · `, h('a', { href: `#/audit/${id}` }, 'records in the audit log')),
      it.pending > 0 && h('p.note', h('a', { href: '#/pending' }, count), ' for this app.'),
      heading('h2', 'Policy', source('agreed')),
      it.policy.length > 0 ? h('div.card.policy', rules) : empty('This app has no policy.'),
      it.changes.length > 0 && [heading('h2', 'Pending changes', changeSources()), it.changes.map(change)],
    ];
  });
  load(recent, 'the nodes', async () => {
    const [reports] = await Promise.all([request('/api/activity'), named()]);
    return activity(reports, (other) => other === id, 60, { ofOneApp: true });
  });
  return { content: [policy, heading('h2', 'Key requests of the last hour', source('reported')), recent] };
}

const policyValue = (value) => (/^[0-9a-f]{32,}$/.test(value) ? h('code', value) : h('bdi', value));

// Pending changes

const changeSources = () => [source('verified', 'content'), source('agreed', 'present state and approvals')];

export function pending() {
  const [body, pages] = [h('div'), pager((skip) => read(skip))];
  const read = (skip) =>
    load(body, 'the pending actions', async () => {
      const [{ total, page_size, changes }] = await Promise.all([request(`/api/pending/${skip}`), named()]);
      pages.update(skip, page_size, total, 'action');
      return changes.length > 0 ? changes.map(change) : empty('No action waits for approvals or for its timelock.');
    });
  read(0);
  const controls = h('div.controls', button('Reload', () => read(0)), pages.element);
  return { content: [heading('h1', 'Pending changes', changeSources()), controls, body] };
}

function change({ id, waits, lacks_approvals, content, error }) {
  if (!content) return h('article.card.change', heading('h3', h('code', id)), h('p', waits), problem(new Error(error)));
  const differs = (field) => field.values.some(([mark]) => mark !== ' ');
  const [changed, same] = [content.diff.filter(differs), content.diff.filter((field) => !differs(field))];
  const value = ([mark, text]) => h('li', h(mark === '+' ? 'ins' : mark === '-' ? 'del' : 'span', policyValue(text)));
  const fields = (list) => facts(list.map((field) => [field.name, h('ul.values.diff', field.values.map(value))]));
  // Quoted for a POSIX shell unless it needs no quotes.
  const genesis = /^[\w./-]+$/.test(about.genesis) ? about.genesis : `'${about.genesis.replaceAll("'", "'\\''")}'`;
  const command = `${content.approve} --genesis ${genesis} --key KEY_FILE`;
  const copy = button('Copy', () => navigator.clipboard.writeText(command).then(() => fill(copy, 'Copied')));
  return h(
    'article.card.change',
    heading('h3', sentence(content.what), content.app_id && appLink(content.app_id)),
    h('p.subtitle', `${waits} · void after ${content.void_after}`),
    fields(changed),
    same.length > 0 && h('details', h('summary', `${same.length} unchanged`), fields(same)),
    content.stale
      ? h('p.note', 'It builds on an earlier version and cannot be applied.')
      : lacks_approvals && h('div.command', h('code', command), copy),
  );
}

// Audit log

export function audit(id = '') {
  const [found, more] = [h('div'), h('div.more')];
  const text = h('input', { type: 'search', name: 'words', placeholder: 'app, code, hash or #position', value: id });
  const kind = select('kind', [['', 'all but beacons'], ...about.record_kinds.map((name) => [name, name])], () => search());
  const node = select('node', [['', 'any'], ...about.addresses.entries()], () => search());
  const headers = ['Position.number', 'Log time (UTC).time', 'Kind', 'App', 'Record.wide', 'Receipt'];
  let turn;
  const further = (query, own) =>
    load(more, 'the records', async () => {
      const [page] = await Promise.all([request(`/api/audit?${new URLSearchParams(query)}`), named()]);
      if (own !== turn) return null;
      if (page.rows.length > 0) {
        const added = table(headers, page.rows.map(record));
        if (found.firstChild) found.querySelector('tbody').append(...added.querySelector('tbody').children);
        else fill(found, added);
      }
      const isDone = page.searched_from <= page.first_kept;
      return [
        !found.firstChild && 'No record matches. ',
        `Searched back to position ${number(page.searched_from)}; the log has ${number(page.size)} records.`,
        isDone && page.first_kept > 0 && ' Earlier records are in archives only.',
        !isDone && button('Search further', () => further({ ...query, before: page.searched_from }, own)),
      ];
    });
  const search = async () => {
    const own = (turn = Symbol());
    const typed = text.value.trim();
    const position = typed.match(/^#(\d{1,15})$/)?.[1];
    fill(found);
    fill(more, h('p.waiting', 'Waiting for the list of apps…'));
    // Records hold ids, not names.
    const apps = typed && !position ? (await allApps().catch(() => [])).filter((app) => app.name === typed) : [];
    if (own !== turn) return;
    if (apps.length > 1) return load(more, null, async () => `${apps.length} apps have this name. Search for the id of one.`);
    const words = position ? '' : (apps[0]?.app_id ?? typed.replace(/[^\w-]+/g, ' ').trim());
    further({ words, kind: kind.value, node: node.value, before: position ? Number(position) + 1 : '' }, own);
  };
  search();
  const onsubmit = (event) => {
    event.preventDefault();
    search();
  };
  const form = h('form.controls', { onsubmit }, labelled('Search', text), labelled('Kind', kind), labelled('Node', node), h('button', 'Search'));
  return { content: [heading('h1', 'Audit log', source('reported', 'before Verify')), form, found, more] };
}

/** Longest wait for a cosigned tree head, which the nodes make every 30 seconds. */
const HEAD_WAIT_MS = 75_000;

async function inclusion(row, status) {
  const until = Date.now() + HEAD_WAIT_MS;
  for (;;) {
    try {
      return await request(`/api/audit/${row.pos}/${row.leaf}`);
    } catch (error) {
      if (!error.message.includes('NO_CERT') || Date.now() > until || !status.isConnected) throw error;
    }
    fill(status, h('p.waiting', 'This record is new. Waiting for the nodes to sign it, which they do every 30 seconds…'));
    await new Promise((resolve) => setTimeout(resolve, 2000));
  }
}

function record(row) {
  const proof = h('div.proof', { role: 'status' });
  const verify = button('Verify', () =>
    load(proof, 'the proof', async () => {
      const { size, log_root, signers } = await inclusion(row, proof).catch((error) => {
        fill(verify, 'Not verified').className = 'bad';
        throw error;
      });
      fill(verify, 'Verified').className = 'good';
      return [
        source('verified'),
        ` This record is in the log of ${number(size)} records that nodes ${signers.join(', ')} have signed.`,
        facts([['log root', h('code', log_root)], ['leaf', h('code', row.leaf)], ...row.ids.map(([name, id]) => [name, h('code', id)])]),
      ];
    }));
  const what = [row.outcome !== 'applied' && [h('code.bad', row.outcome), ' '], row.what.replace(` ${row.app_id}`, ''), proof];
  return [row.pos, utc(row.time_ms), row.kind, row.app_id && appLink(row.app_id), what, verify];
}
