// Building blocks of the console's views: elements, requests, formats and plots.
//
// Text enters the document only through `h` and `fill`, as text nodes. Nothing is ever parsed as HTML.

/** Escapes characters that reorder, join or hide text, as the terminal commands do. */
export const printable = (text) =>
  String(text).replace(/[\p{Cc}\p{Cf}\u2028\u2029]/gu, (c) => `\\u${c.codePointAt(0).toString(16).padStart(4, '0')}`);

/** Replaces the content of `element`. Arrays are flattened; null, undefined and false are left out. */
export function fill(element, ...children) {
  const kept = children.flat(Infinity).filter((child) => child != null && child !== false);
  element.replaceChildren(...kept.map((child) => (child instanceof Node ? child : printable(child))));
  return element;
}

/** Creates an element: `h('a.quiet', {href}, 'text')`. The properties are optional. */
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split('.');
  const element = document.createElement(tag);
  element.classList.add(...classes);
  if (children[0]?.constructor === Object) Object.assign(element, children.shift());
  return fill(element, children);
}

// Requests

export class Problem extends Error {
  constructor(what, hint) {
    super(what);
    this.hint = hint;
  }
}

export async function request(path, method = 'GET', secret = sessionStorage.getItem('secret')) {
  let response;
  try {
    response = await fetch(path, { method, headers: { authorization: `Bearer ${secret}` }, credentials: 'omit' });
  } catch {
    throw new Problem('the console does not answer', 'start `dstack console` again, and open the link that it prints');
  }
  const body = await response.json().catch(() => ({ error: `HTTP status ${response.status}` }));
  if (!response.ok) throw new Problem(body.error, body.hint);
  return body;
}

export const problem = (error) =>
  h('div.problem', { role: 'alert' }, h('strong', sentence(error.message)), error.hint && h('p', 'To do: ', prose(error.hint)));

/** Fills `element` with the result of `work`, or with its error. A later call for the same element wins. */
export async function load(element, what, work) {
  const turn = (element.turn = Symbol());
  if (what) fill(element, h('p.waiting', { role: 'status' }, `Waiting for ${what}…`));
  const content = await work().catch(problem);
  if (element.turn === turn) fill(element, content);
}

/** What `dstack console` knows without asking a node. */
export const about = {};

// Apps

const APPS_KEPT_MS = 30_000;
let listing = null;
let names = new Map();

/** All apps, sorted by name. */
export function apps({ fresh = false } = {}) {
  if (fresh || !listing || Date.now() - listing.at > APPS_KEPT_MS) {
    const rows = request('/api/apps').then((rows) => {
      const { compare } = new Intl.Collator('en', { numeric: true });
      names = new Map(rows.map((app) => [app.app_id, app.name]));
      return rows.sort((left, right) => compare(left.name ?? '', right.name ?? ''));
    });
    listing = { at: Date.now(), rows };
    rows.catch(() => (listing = null));
  }
  return listing.rows;
}

/** When the list that `apps` last returned was requested. */
export const appsReadAt = () => new Date(listing?.at ?? Date.now());

/** Resolves when names are known, or after a moment: a view that shows ids is better than none. */
export const named = () =>
  names.size > 0
    ? void apps().catch(() => {})
    : Promise.race([apps().catch(() => {}), new Promise((resolve) => setTimeout(resolve, 5000))]);

export const appName = (id) => (id == null ? 'no proven app' : (names.get(id) ?? `${id.slice(0, 8)}…`));

/** A link with the name and the start of the id, since names need not be unique. */
export function appLink(id) {
  if (id == null) return h('span.quiet', appName(id));
  return h('a.app', { href: `#/apps/${id}`, title: id }, names.get(id) && [h('bdi', names.get(id)), ' '], h('code', id.slice(0, 8)));
}

// Formats

export const number = (value) => value.toLocaleString('en');
export const sentence = (text) => text.charAt(0).toUpperCase() + text.slice(1);

/** Text of this program, in which backticks mark commands. */
export const prose = (text) => text.split('`').map((part, index) => (index % 2 ? h('code', part) : part));

export function duration(seconds) {
  if (seconds == null) return '–';
  const units = [[86_400, 'd'], [3600, 'h'], [60, 'min']];
  const [size, unit] = units.find(([size]) => Math.abs(seconds) >= 2 * size) ?? [1, 's'];
  return `${number(Math.trunc(seconds / size))} ${unit}`;
}

export function utc(ms) {
  const date = new Date(ms);
  return Number.isNaN(date.getTime()) ? 'no valid time' : date.toISOString().replace('T', ' ').slice(0, -5);
}

// Elements

/** Who vouches for a fact: the label, and its meaning. */
export function sources() {
  const quorum = about.quorum === 1 ? 'one node' : `${about.quorum} nodes`;
  return {
    verified: ['verified', 'Checked by dstack on this machine: attestation, hashes, signatures.'],
    agreed: [about.quorum === 1 ? 'one node says so' : `${quorum} agree`, `The same answer came from ${quorum}, each attested.`],
    reported: ['reported', 'The claim of one attested node, which nothing else confirms.'],
  };
}

export function source(kind, of) {
  const [label, meaning] = sources()[kind];
  return h(`span.source.${kind}`, { title: meaning }, of ? `${of}: ${label}` : label);
}

export const heading = (tag, title, ...beside) => h('div.heading', h(tag, title), beside);
export const pill = (tone, text) => h(`span.pill.${tone}`, text);
export const empty = (text) => h('p.empty', text);
export const button = (label, onclick, disabled = false) => h('button', { type: 'button', onclick, disabled }, label);
export const labelled = (label, control) => h('label', h('span', label), control);

export const select = (name, options, onchange) =>
  h('select', { name, onchange }, options.map(([value, label]) => h('option', { value }, label)));

/** A list of terms with their values. */
export const facts = (rows) => h('dl', rows.filter(Boolean).map(([term, value]) => [h('dt', term), h('dd', value)]));

/** A table whose headers may carry a class: `'Count.number'`. */
export function table(headers, rows) {
  const cell = (tag, index) => [tag, ...headers[index].split('.').slice(1)].join('.');
  const head = h('tr', headers.map((header, index) => h(cell('th', index), { scope: 'col' }, header.split('.')[0])));
  const body = rows.map((row) => h('tr', row.map((value, index) => h(cell('td', index), value))));
  return h('div.card.scroll', h('table', h('thead', head), h('tbody', body)));
}

/** Buttons and a count for a list that is shown in pages. They stay in place, so the keyboard's focus does too. */
export function pager(turn) {
  const [count, previous, next] = [h('span', { role: 'status' }), button('Previous'), button('Next')];
  const element = h('div.pager', { hidden: true }, count, previous, next);
  const update = (skip, size, total, noun) => {
    const range = total > size && `${number(skip + 1)} to ${number(Math.min(skip + size, total))} of `;
    fill(count, range, `${number(total)} ${noun}${total === 1 ? '' : 's'}`);
    element.hidden = skip === 0 && total === 0;
    previous.hidden = next.hidden = skip === 0 && total <= size;
    Object.assign(previous, { disabled: skip === 0, onclick: () => turn(skip - size) });
    Object.assign(next, { disabled: skip + size >= total, onclick: () => turn(skip + size) });
  };
  return { element, update };
}

// Plots

const MINUTE_MS = 60_000;
/** Series beyond these are summed as "others". */
const SERIES_MAX = 5;

export function sums(rows, keyOf) {
  const found = new Map();
  for (const row of rows) found.set(keyOf(row), (found.get(keyOf(row)) ?? 0) + row.count);
  return [...found].sort((left, right) => right[1] - left[1]);
}

/** Stacked bars of `rows` for each of the last `minutes`, with one series for each key. */
export function plot(title, rows, minutes, keyOf, labelOf, palette) {
  const totals = sums(rows, keyOf);
  const total = totals.reduce((sum, [, count]) => sum + count, 0);
  const [area, top] = [h('div.plot'), totals.slice(0, SERIES_MAX).map(([key]) => key)];
  const figure = h('figure.card', h('figcaption', title, h('strong', number(total))), total > 0 ? area : empty('None in this time.'));
  if (total === 0) return figure;

  const first = Math.floor(Date.now() / MINUTE_MS) - minutes + 1;
  const labels = [...top.map((key) => printable(labelOf(key))), ...(totals.length > top.length ? ['others'] : [])];
  const counts = labels.map(() => Array(minutes).fill(0));
  for (const row of rows) {
    const [series, minute] = [top.indexOf(keyOf(row)), Math.floor(row.start_ms / MINUTE_MS) - first];
    counts.at(series)[Math.max(0, Math.min(minute, minutes - 1))] += row.count;
  }
  // The tallest stack is drawn first, and each lower one over it.
  const stacks = counts.map((own, series) => own.map((_, at) => counts.slice(series).reduce((sum, lower) => sum + lower[at], 0)));
  const times = counts[0].map((_, at) => (first + at) * 60);
  const colour = (name) => () => getComputedStyle(document.body).getPropertyValue(name);
  const axis = { stroke: colour('--quiet'), grid: { stroke: colour('--line'), width: 1 }, ticks: { show: false } };
  const clock = (seconds) => utc(seconds * 1000).slice(11, 16);
  const options = {
    height: 190,
    cursor: { y: false, drag: { x: false }, points: { show: false } },
    scales: { x: { range: [times[0] - 40, times.at(-1) + 40] }, y: { range: (_, __, max) => [0, Math.max(max * 1.1, 4)] } },
    axes: [
      { ...axis, grid: { show: false }, size: 30, space: 70, values: (_, splits) => splits.map(clock) },
      { ...axis, size: 48, incrs: [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11].flatMap((power) => [1, 2, 5].map((step) => step * 10 ** power)) },
    ],
    series: [
      { label: 'UTC', value: (_, seconds) => (seconds == null ? 'all' : clock(seconds)) },
      ...labels.map((label, series) => ({
        label,
        width: 0,
        fill: colour(series < SERIES_MAX ? `--${palette}-${series}` : '--quiet'),
        paths: uPlot.paths.bars({ size: [0.8] }),
        points: { show: false },
        value: (_, __, ___, at) => number(at == null ? counts[series].reduce((sum, count) => sum + count) : counts[series][at]),
      })),
    ],
  };
  let chart;
  // The plot changes the size of its area, which an observer may do only in the next frame.
  const fit = () => {
    if (!area.isConnected) {
      observer.disconnect();
      chart?.destroy();
    } else if (!chart) {
      chart = new uPlot({ ...options, width: area.clientWidth }, [times, ...stacks], area);
    } else if (chart.width !== area.clientWidth) {
      chart.setSize({ width: area.clientWidth, height: options.height });
    }
  };
  const observer = new ResizeObserver(() => requestAnimationFrame(fit));
  observer.observe(area);
  return figure;
}
