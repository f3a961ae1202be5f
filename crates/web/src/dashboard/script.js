
// Shows the frames of a running cluster or of a recorded run. All rules are in the program; this script only decides how a frame looks.
import { SMOOTHING_WINDOW_MS, formatRate, rateAt } from './rates.js';

const MINUTE = 60_000;
const GAP = 3000;
const GOOD = ['leader', 'active'];
const BUTTONS = {
  kill: ['Kill', 'Kills the process immediately, like a crash.'],
  fail: ['Fail for 10 s', 'The node stops responding, then catches up by state sync.'],
  cut_off: ['Partition', 'Cuts the links to its peers. Only the majority accepts writes.'],
  slow: ['Add latency', 'Delays its messages by 100 ms, which causes no election.'],
  heal: ['Heal', 'Clears the link faults and the load that you added.'],
};

const byId = (id) => document.getElementById(id);
let frames = [];
let events = [];
let run = null;
let clock = { now: 0, at: 0 };
let problem = '';
let refused = false;
let playhead = 0;
let playing = false;
let over = false;

function draw(name, attributes = {}, ...children) {
  const made = document.createElementNS('http://www.w3.org/2000/svg', name);
  for (const [key, value] of Object.entries(attributes)) made.setAttribute(key, value);
  made.append(...children.filter((child) => child != null));
  return made;
}

// Changes a text only if it is new, because screen readers announce each change.
function say(id, text) {
  if (byId(id).textContent !== text) byId(id).textContent = text;
}

async function ask() {
  const after = frames.length ? frames[frames.length - 1].number : 0;
  try {
    const response = await call(`state?after=${after}`, { signal: AbortSignal.timeout(3000) });
    const state = await response.json();
    problem = '';
    refused = false;
    clock = { now: state.now, at: performance.now() };
    if (state.frames.length && state.frames[0].number <= after) frames = [];
    frames.push(...state.frames);
    events = state.events;
    run = state.run;
    document.body.classList.toggle('recorded', run !== null);
    if (run === null) frames = frames.filter((frame) => frame.at > state.now - MINUTE - SMOOTHING_WINDOW_MS);
    offer(state.buttons);
    teach(state);
    tell(state.story);
    showTotals(state);
    return state.more;
  } catch (error) {
    refused = error.name === 'Error';
    problem = refused ? `${error.message}.` : 'Cannot reach the dashboard server. Restart it and open the URL that it prints.';
    return false;
  }
}

async function live() {
  if (over) return;
  const more = await ask();
  show();
  if (run !== null && !more && frames.length) return record();
  // A page that is refused stays refused, because its code is that of another run. So it asks less often.
  setTimeout(live, more ? 0 : refused ? 5000 : 500);
}

function current() {
  if (run === null) return frames[frames.length - 1];
  return frames.findLast((frame) => frame.at <= playhead) ?? frames[0];
}

const framesUpTo = (end, length) => frames.filter(({ at }) => at <= end && at > end - length);

function show() {
  age();
  const frame = current();
  if (!frame) return;
  say('headline', frame.headline);
  say('details', frame.details);
  document.title = `${frame.headline} · Image Cloud`;
  verdicts(frame);
  picture(frame);
  showNodes(frame);
  byId('transfer').hidden = !frame.load.transfer;
  say('transfer', frame.load.transfer ?? '');
  minute(frame);
  happened(frame);
  choose(frame.nodes);
}

function age() {
  if (over) return;
  const frame = current();
  let text = 'Waiting for data…';
  let old = problem !== '';
  if (run !== null && frame) {
    text = `Recorded run ${run}: ${seconds(playhead - frames[0].at)} of ${seconds(frames[frames.length - 1].at - frames[0].at)}`;
  } else if (frame) {
    const since = clock.now - (frame.heard ?? clock.now) + performance.now() - clock.at;
    if (frame.heard === null) {
      text = 'No node has responded yet. Retrying every 0.5 s.';
      old = true;
    } else if (since > 2000) {
      const silent = frame.nodes.every(({ kind }) => kind === 'away');
      text = silent ? `No node has responded for ${seconds(since)}.` : `Data is stale: last updated ${seconds(since)} ago.`;
      old = true;
    } else {
      text = `Live, updated ${seconds(since)} ago`;
    }
  }
  byId('age').className = old ? 'age old' : 'age';
  say('age', problem ? `${problem} ${frame ? text : ''}` : text);
}

const seconds = (milliseconds) => `${(Math.max(milliseconds, 0) / 1000).toFixed(1)} s`;
const duration = (milliseconds) => (milliseconds == null ? '–' : milliseconds >= 1000 ? seconds(milliseconds) : `${figure(milliseconds, 0)} ms`);
const figure = (value, digits) => (value == null ? '–' : value.toFixed(digits));

// Formats the numbers as the report does.
function significant(value) {
  if (value >= 1000) return Math.round(value).toLocaleString('en');
  const digits = value < 10 ? 2 : value < 100 ? 1 : 0;
  // Rust rounds an exact tie to the even digit, and toFixed rounds it up.
  const roundsDown = Number.isInteger(value * 8) && (value * 10 ** digits) % 2 === 0.5;
  return (roundsDown ? value - 0.001 : value).toFixed(digits);
}

function showTotals({ totals, finished }) {
  byId('results').hidden = !totals;
  say('results-title', finished ? 'Finished run' : 'Run in progress');
  say('results-note', finished ? 'Final results, as in the report' : 'Results since its start');
  byId('after-run').hidden = !finished || run !== null;
  const list = byId('totals');
  const text = JSON.stringify(totals);
  if (!totals || list.dataset.text === text) return;
  list.dataset.text = text;
  const tile = (label, value, unit = '', isBad = false) =>
    element('div', {}, element('dt', {}, label), element('dd', { class: isBad && 'bad' }, value, element('small', {}, unit)));
  const latency = (label, ms) =>
    (ms == null ? tile(label, '–') : ms < 1000 ? tile(label, significant(ms), ' ms') : tile(label, significant(ms / 1000), ' s'));
  const { mean, p50, p95, p99 } = totals.latency_ms ?? {};
  list.replaceChildren(
    tile('Throughput', significant(totals.requests_per_sec), ' req/s'),
    tile('Success rate', `${(Math.floor(totals.success_rate * 10_000) / 100).toFixed(2)}%`, '', totals.success_rate < 1),
    latency('Mean latency', mean), latency('P50 latency', p50), latency('P95 latency', p95), latency('P99 latency', p99));
}

function verdicts({ writes, jobs }) {
  const text = [writes, jobs].map((verdict) => verdict.text + verdict.why).join();
  if (byId('verdicts').dataset.text === text) return;
  byId('verdicts').dataset.text = text;
  byId('verdicts').replaceChildren(...[writes, jobs].map(({ works, text, why }) =>
    element('li', { class: works ? 'works' : 'waits' }, element('strong', {}, `${works ? '✓' : '✗'} ${text}`), ` – ${why}`)));
}

// Updates the rows in place, because replacing a button would drop its focus and any click in progress.
function showNodes({ at, nodes, load: { added } }) {
  const recent = framesUpTo(at, SMOOTHING_WINDOW_MS);
  const body = byId('nodes');
  const ids = nodes.map(({ node }) => node ?? '?');
  if (body.dataset.nodes !== ids.join()) body.replaceChildren(...ids.flatMap(emptyRows));
  body.dataset.nodes = ids.join();
  nodes.forEach(({ node, kind, word, note, load, term, lag }, index) => {
    const jobRates = recent.map((frame) => ({ at: frame.at, rate: frame.nodes.find((other) => other.node === node)?.jobs_per_s }));
    const row = body.rows[2 * index];
    const notes = row.nextElementSibling;
    const small = (text, name) => (text ? [element('small', { class: name }, text)] : []);
    const cells = [element('span', { class: 'word' }, word), figure(load, 2), formatRate(rateAt(jobRates, at).rate), term ?? '–', lag ?? '–'];
    cells.forEach((content, column) => row.cells[column + 1].replaceChildren(content));
    notes.cells[1].replaceChildren(...small(note), ...small(added[node], 'added'));
    row.className = kind;
    notes.className = `notes ${kind}`;
    row.querySelector('button').disabled = kind === 'away';
  });
}

// A node's notes have a row of their own, because they would wrap in a column.
function emptyRows(node) {
  const button = element('button', {
    id: `add-load-${node}`, 'aria-label': `Add load to node ${node}`, onclick: () => press('add_load', false, node),
  }, 'Add load');
  const figures = element('tr', {}, element('th', { scope: 'row' }, String(node)), ...Array.from({ length: 5 }, () => element('td')),
    element('td', { class: 'action' }, button));
  return [figures, element('tr', {}, element('td'), element('td', { colspan: 6 }))];
}

// Each state has a shape of its own, so that colour is not needed.
function shape(kind, x, y, r) {
  const corners = (angles, radius) => angles.map((angle) => {
    const turned = (angle - 90) * Math.PI / 180;
    return `${x + radius * Math.cos(turned)},${y + radius * Math.sin(turned)}`;
  }).join(' ');
  const polygon = (angles, radius) => draw('polygon', { class: 'shape', points: corners(angles, radius) });
  switch (kind) {
    case 'leader': return polygon([0, 60, 120, 180, 240, 300], r * 1.3);
    case 'busy': return polygon([0, 120, 240], r * 1.5);
    case 'cut': return polygon([0, 90, 180, 270], r * 1.3);
    case 'away': return draw('rect', { class: 'shape', x: x - r, y: y - r, width: 2 * r, height: 2 * r, rx: 4 });
    default: return draw('circle', { class: 'shape', cx: x, cy: y, r });
  }
}

function picture({ nodes, links }) {
  const many = nodes.length > 8;
  const r = many ? 13 : 22;
  const places = nodes.map((_, index) => {
    const angle = (index / nodes.length) * 2 * Math.PI - Math.PI / 2;
    return nodes.length < 2 ? [200, 110] : [200 + 140 * Math.cos(angle), 115 + 80 * Math.sin(angle)];
  });
  const line = (one, other, kind) =>
    draw('line', { class: `link ${kind}`, x1: places[one][0], y1: places[one][1], x2: places[other][0], y2: places[other][1] });
  const lines = [];
  nodes.forEach((node, one) => nodes.slice(0, one).forEach((peer, other) => {
    const fault = links.find((link) => [link.one, link.other].includes(node.node) && [link.one, link.other].includes(peer.node));
    if (fault) lines.push(line(one, other, fault.is_cut ? 'is-cut' : 'is-slow'));
    else if (!many && node.kind !== 'away' && peer.kind !== 'away') lines.push(line(one, other, ''));
  }));
  const marks = nodes.map(({ node, kind, word, note }, index) => {
    const [x, y] = places[index];
    const label = (text, below, name) => draw('text', { x, y: y + below, class: name }, text);
    return draw('g', { class: kind }, shape(kind, x, y, r), label(String(node ?? '?'), 6, 'number'),
      many ? null : label(word, r + 21, 'word'), many || !note ? null : label(note, r + 36, 'note'));
  });
  const words = nodes.map(({ node, word, note }) => `node ${node ?? '?'} ${word}${note ? `, ${note}` : ''}`).join('; ');
  const cut = links.filter((link) => link.is_cut).map((link) => `${link.one} to ${link.other}`).join(', ');
  const height = Math.max(...places.map(([, y]) => y)) + r + 44;
  byId('picture').replaceChildren(draw('svg', { viewBox: `0 0 400 ${height}`, role: 'img', 'aria-label': words + (cut ? `; network links down: ${cut}` : '') },
    ...lines, ...marks));
}

// The times in which a node was away, cut off or catching up.
function bands(shown) {
  const found = [];
  const open = new Map();
  for (const frame of shown) {
    for (const { node, kind } of frame.nodes) {
      const band = open.get(node);
      if (GOOD.includes(kind)) open.delete(node);
      else if (band && frame.at - band.to < GAP) band.to = frame.at;
      else {
        const begun = { node, from: frame.at, to: frame.at };
        open.set(node, begun);
        found.push(begun);
      }
    }
  }
  return found;
}

function minute(frame) {
  const shown = framesUpTo(frame.at, MINUTE);
  const rates = framesUpTo(frame.at, MINUTE + SMOOTHING_WINDOW_MS).map(({ at, figures }) => ({ at, rate: figures?.per_s }));
  const smoothed = shown.map((each) => ({ ...each, figures: { ...each.figures, per_s: rateAt(rates, each.at).rate } }));
  const hasData = ([, value]) => shown.some(({ figures }) => figures && value(figures));
  const rate = (value) => `${formatRate(value)} req/s`;
  const errors = [['errors', (figures) => figures.failed_per_s, 'errors']].filter(hasData);
  const latest = rateAt(rates, frame.at);
  const period = latest.isAverage ? ` (${SMOOTHING_WINDOW_MS / 1000} s average)` : '';
  chart('rate', `Throughput: ${rate(latest.rate)}${period}`, frame, smoothed, [['', (figures) => figures.per_s], ...errors], rate);
  const tail = [['p95', (figures) => figures.p95_ms, 'p95'], ['p99', (figures) => figures.slow_ms, 'p99']].filter(hasData);
  // Without a load generator, only the mean is known: it is estimated from the nodes' queues.
  const isMeasured = tail.length > 0 || !byId('results').hidden;
  const center = ['p50', (figures) => figures.typical_ms, isMeasured ? 'p50' : 'mean (estimated)'];
  // At a low rate, some seconds have no response, and the caption would flicker.
  const measured = framesUpTo(frame.at, GAP).findLast(({ figures }) => figures?.typical_ms != null);
  chart('latency', 'Latency:', { at: frame.at, figures: measured?.figures }, shown, [center, ...tail], duration);
}

function chart(id, title, { at: now, figures: latest }, shown, lines, written) {
  const key = ([name, value, label]) => element('span', { class: 'key' },
    draw('svg', { viewBox: '0 0 18 10' }, draw('path', { class: `line ${name}`, d: 'M0 5h18' })), ` ${label} ${written(latest && value(latest))}`);
  byId(`${id}-title`).replaceChildren(title, ...lines.filter(([, , label]) => label).map(key));
  const [width, height, top, bottom] = [Math.max(byId(id).clientWidth, 200), 130, 16, 112];
  const values = shown.flatMap(({ figures }) => lines.map(([, value]) => (figures && value(figures)) ?? 0));
  const highest = Math.max(1, ...values);
  const x = (at) => width * (1 - (now - at) / MINUTE);
  const y = (value) => bottom - (bottom - top) * value / highest;
  const paths = lines.map(([name, value]) => {
    let before = -Infinity;
    const steps = shown.map(({ at, figures }) => {
      const point = figures && value(figures);
      if (point == null) return '';
      const step = `${at - before > GAP ? 'M' : 'L'}${x(at).toFixed(1)} ${y(point).toFixed(1)}`;
      before = at;
      return step;
    });
    return draw('path', { class: `line ${name}`, d: steps.join('') });
  });
  const named = [];
  const away = bands(shown).map(({ node, from, to }) => {
    // The label stands above the beginning of the band, but not over the scale. It is left out where there is no room.
    const left = Math.min(Math.max(x(from), 70), width - 42);
    const label = named.some((other) => Math.abs(other - left) < 46) ? null : draw('text', { x: left, y: 11 }, `node ${node ?? '?'}`);
    if (label) named.push(left);
    return draw('g', {}, draw('rect', { class: 'band', x: x(from), y: top, width: Math.max(x(to) - x(from), 2), height: bottom - top }), label);
  });
  byId(id).replaceChildren(draw('svg', { viewBox: `0 0 ${width} ${height}`, height, role: 'img', 'aria-labelledby': `${id}-title` },
    ...away, ...[top, (top + bottom) / 2, bottom].map((y1) => draw('line', { class: 'axis', x1: 0, x2: width, y1, y2: y1 })), ...paths,
    draw('text', { x: 0, y: 11 }, written(highest)), draw('text', { x: 0, y: height - 3 }, '60 s ago'),
    draw('text', { x: width, y: height - 3, 'text-anchor': 'end' }, run === null ? 'now' : 'playhead')));
}

function happened({ at }) {
  const last = events.filter((event) => event.at <= at).slice(-12).reverse();
  const text = last.map((event) => event.at + event.text).join();
  if (byId('events').dataset.text === text) return;
  byId('events').dataset.text = text;
  byId('events').replaceChildren(...last.map((event) => {
    const time = new Date(event.at);
    return element('li', {}, element('time', { datetime: time.toISOString() }, time.toLocaleTimeString()), event.text);
  }));
}

// Shows the end of the log, as long as it is unfolded.
async function log() {
  const isOpen = byId('log').open && run === null && !over;
  try {
    if (isOpen) written(await (await call('log', { signal: AbortSignal.timeout(3000) })).json());
  } catch {
    // `ask` says what is wrong.
  }
  setTimeout(log, isOpen ? 1000 : 250);
}

const MARKS = { committed: '✓', written: '?', missing: '–' };

function written({ nodes, entries }) {
  const head = ['Entry', 'Term', 'Operation', ...nodes.map((node) => `Node ${node}`)];
  byId('log-nodes').replaceChildren(element('tr', {}, ...head.map((text) => element('th', { scope: 'col' }, text))));
  byId('log-entries').replaceChildren(...entries.map((row) => element('tr', {}, ...[row.entry, row.term, row.does].map((text) => element('td', {}, String(text))),
    ...nodes.map((node) => element('td', { class: row.nodes[node], 'aria-label': row.nodes[node] }, MARKS[row.nodes[node]])))));
}

function choose(nodes) {
  const wanted = nodes.map(({ node }) => node).filter((node) => node !== null);
  const select = byId('who');
  if (select.dataset.nodes === wanted.join()) return;
  select.dataset.nodes = wanted.join();
  const chosen = select.value;
  select.replaceChildren(select.options[0], ...wanted.map((node) => element('option', { value: node }, `node ${node}`)));
  select.value = chosen;
}

function tell(story) {
  byId('run').hidden = !story.length;
  if (byId('story').dataset.text === story.join()) return;
  byId('story').dataset.text = story.join();
  byId('story').replaceChildren(...story.map((sentence) => element('li', {}, ...prose(sentence))));
}

// Shows a lesson, which goes on when its button is pressed.
function teach({ lesson, go_on }) {
  byId('lesson').hidden = !lesson;
  if (!lesson) return;
  // Hide the charts: a lesson has no jobs to count.
  document.querySelector('.minute').hidden = true;
  say('lesson-title', `Lesson ${lesson.lesson}: ${lesson.promise}`);
  say('go-on', go_on ?? 'Running…');
  const text = JSON.stringify(lesson.steps);
  if (byId('steps').dataset.text === text) return;
  byId('steps').dataset.text = text;
  const steps = lesson.steps.map(step);
  byId('steps').replaceChildren(...steps);
  const last = lesson.steps.findLastIndex(({ verdict }) => verdict);
  say('outcome', last < 0 ? '' : `Step ${last + 1}: ${lesson.steps[last].verdict.kept ? 'PASS' : 'FAIL'}`);
}

function step({ title, done, watch_for, by_hand, seen, verdict }, index, { length }) {
  const line = (label, ...text) => element('p', {}, element('strong', {}, label), ' ', ...text);
  // Keep the last two steps open: users read the result of one while the next one waits.
  return element('li', {}, element('details', { open: index >= length - 2 }, element('summary', {}, title),
    element('p', {}, ...prose(done)), line('Expected:', ...prose(watch_for)),
    line('Try it:'), element('pre', {}, by_hand.join('\n')),
    seen.length ? element('pre', {}, seen.join('\n')) : null,
    verdict && element('p', { class: verdict.kept ? 'kept' : 'broken' }, element('strong', {}, verdict.kept ? '✓ PASS' : '✗ FAIL'), ' ', ...prose(verdict.kept ?? verdict.broken))));
}

// Shows text between backticks as code.
const prose = (text) => text.split('`').map((part, index) => (index % 2 ? element('code', {}, part) : part));

function offer(names) {
  if (byId('buttons').children.length || !names.length) return;
  byId('controls').hidden = false;
  // Each node has its own button for adding load.
  byId('nodes').parentElement.classList.toggle('controlled', names.includes('add_load'));
  byId('buttons').replaceChildren(...names.filter((name) => name in BUTTONS).map((name) => element('li', {},
    element('button', { id: name, 'aria-describedby': `${name}-about`, onclick: () => press(name, false) }, BUTTONS[name][0]),
    element('span', { id: `${name}-about` }, BUTTONS[name][1]))));
}

async function press(what, anyway, chosen = null) {
  const leader = current()?.nodes.find(({ kind }) => kind === 'leader')?.node;
  const node = chosen ?? (Number(byId('who').value) || leader || null);
  if (what !== 'heal' && node === null) return say('said', 'There is no coordinator. Select a node by ID.');
  try {
    const response = await call('press', {
      method: 'POST', headers: { 'content-type': 'application/json' }, body: JSON.stringify({ what, node, anyway }),
    });
    const { done, failed, ask: question } = await response.json();
    say('said', done ? `Done: ${done}.` : failed ? `Failed: ${failed}.` : '');
    if (!question) return;
    say('question', question);
    const dialog = byId('ask');
    dialog.returnValue = '';
    dialog.onclose = () => dialog.returnValue === 'yes' && press(what, true, node);
    dialog.showModal();
  } catch (error) {
    say('said', `Failed: ${error.message}`);
  }
}

// Plays a recorded run.
function record() {
  const [begin, end] = [frames[0].at, frames[frames.length - 1].at];
  byId('playback').hidden = false;
  byId('position').max = end - begin;
  playhead = begin;
  const go = (at) => {
    playhead = Math.min(Math.max(at, begin), end);
    byId('position').value = playhead - begin;
    byId('position').setAttribute('aria-valuetext', seconds(playhead - begin));
    show();
  };
  const play = (wanted) => {
    playing = wanted;
    say('play', playing ? 'Pause' : 'Play');
  };
  const step = (frame) => {
    play(false);
    if (frame) go(frame.at);
  };
  const actions = {
    play: () => {
      if (playhead >= end) go(begin);
      play(!playing);
    },
    back: () => step(frames.findLast(({ at }) => at < playhead)),
    forth: () => step(frames.find(({ at }) => at > playhead)),
    next: () => step(events.find(({ at }) => at > playhead)),
  };
  for (const [id, action] of Object.entries(actions)) byId(id).addEventListener('click', action);
  byId('position').addEventListener('input', (event) => go(begin + Number(event.target.value)));
  const keys = { ' ': 'play', ArrowLeft: 'back', ArrowRight: 'forth', n: 'next' };
  document.addEventListener('keydown', (event) => {
    if (event.target !== document.body || event.ctrlKey || event.metaKey || event.altKey || !keys[event.key]) return;
    event.preventDefault();
    actions[keys[event.key]]();
  });
  let before = performance.now();
  setInterval(() => {
    const now = performance.now();
    if (playing) go(playhead + (now - before) * Number(byId('speed').value));
    if (playhead >= end) play(false);
    before = now;
  }, 100);
  go(begin);
  play(true);
}

byId('go-on').addEventListener('click', async ({ target }) => {
  // Ignore further clicks for a second: the second click of a double click is not meant for the next step.
  if (target.hasAttribute('aria-busy')) return;
  target.setAttribute('aria-busy', true);
  setTimeout(() => target.removeAttribute('aria-busy'), 1000);
  const isEnd = target.textContent === 'End';
  await call('go-on', { method: 'POST' }).catch((error) => say('outcome', `${error.message}.`));
  if (!isEnd) return;
  over = true;
  target.hidden = true;
  say('age', 'The lesson has finished and its nodes have stopped. This page shows their final state.');
});
live();
log();
setInterval(age, 250);
