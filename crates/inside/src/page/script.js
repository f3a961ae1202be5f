
// Renders simulation runs step by step. The server computes the runs; this script only draws them.
const byId = (id) => document.getElementById(id);
const draw = (name, attributes = {}, ...children) => {
  const created = document.createElementNS('http://www.w3.org/2000/svg', name);
  for (const [key, value] of Object.entries(attributes)) created.setAttribute(key, value);
  created.append(...children);
  return created;
};
const ROW = 2.2;
const NODES = 3;
// A standalone page embeds its lessons. It has no server, so it cannot simulate other runs.
const saved = byId('saved');
let lessons = [];
let lesson = null;
let runs = [];
let shown = null;
let at = 0;
// The answers to the questions of this lesson; `null` for a skipped one.
let answered = new Map();

const clock = (us) => {
  const zero = shown.steps.find(({ kind }) => kind === 'act')?.at ?? 0;
  return `${us < zero ? '−' : '+'}${Math.abs((us - zero) / 1000).toFixed(1)}`;
};

// A step includes the node states only if one of them changed.
function nodesAt(step) {
  return shown.steps.slice(0, step + 1).findLast(({ nodes }) => nodes)?.nodes ?? [];
}

function begin(chosen) {
  lesson = chosen;
  answered = new Map();
  runs = [{ name: lesson.name, about: lesson.about, ...lesson.run }];
  shown = runs[0];
  at = 0;
  byId('said').textContent = '';
  byId('lessons').replaceChildren(...lessons.map((one, index) =>
    element('button', { 'aria-current': String(one === lesson), onclick: () => begin(one) }, String(index + 1), element('span', {}, `. ${one.title}`))));
  show();
}

function show() {
  at = Math.max(0, Math.min(at, shown.steps.length - 1));
  const step = shown.steps[at];
  const nodes = nodesAt(at);
  headline(nodes);
  byId('about').textContent = shown.about ?? '';
  shown.isSeen ||= at === shown.steps.length - 1;
  byId('nodes').replaceChildren(...nodes.map((node, index) => card(node, index + 1, nodes)));
  timeline();
  now(step);
  ask();
  change(step, nodes);
  byId('runs').replaceChildren(...runs.map((run) => element('button', {
    'aria-pressed': String(run === shown), class: run.outcome.is_bad ? 'bad' : null, onclick: () => { shown = run; show(); },
  }, run.name, element('small', {}, run.isSeen || runs.length > 1 ? run.outcome.text : 'Step to the end to see the outcome'))));
  byId('position').max = shown.steps.length - 1;
  byId('position').value = at;
  byId('clock').textContent = `${at + 1} of ${shown.steps.length}, ${clock(step.at)} ms`;
  byId('back').disabled = at === 0;
  byId('next').disabled = at === shown.steps.length - 1 || isAsking();
}

function headline(nodes) {
  const leaders = nodes.map(({ leads }, index) => ({ node: index + 1, term: leads })).filter(({ term }) => term);
  const twice = leaders.filter(({ node, term }) => leaders.some((other) => other.node !== node && other.term === term));
  const away = nodes.map(({ is_up }, index) => (is_up ? null : index + 1)).filter(Boolean);
  const latest = leaders.toSorted((one, other) => other.term - one.term)[0];
  byId('headline').className = twice.length ? 'bad' : '';
  byId('headline').textContent = twice.length ? `Nodes ${twice.map(({ node }) => node).join(' and ')} are both leaders in term ${twice[0].term}.`
    : latest ? `Node ${latest.node} is the leader in term ${latest.term}.${leaders.length > 1 ? ` Node ${leaders.find(({ node }) => node !== latest.node).node} is a stale leader.` : ''}`
      : `No leader${away.length ? `: node ${away.join(' and node ')} crashed` : ''}.`;
}

function card({ is_up, is_cut_off, load, vote, leads, follows, phase, log, committed }, id, nodes) {
  const isDuplicateLeader = leads && nodes.some((other, index) => index + 1 !== id && other.leads === leads);
  const word = !is_up ? 'down' : leads ? `leader, term ${leads}` : phase || (follows ? `follower of node ${follows[0]}` : 'follower, no leader');
  const kind = !is_up ? 'dead' : isDuplicateLeader ? 'twice' : is_cut_off ? 'cut' : leads ? 'leads' : '';
  const shownLog = log.slice(-6).map((term, index) => {
    const entry = Math.max(log.length - 6, 0) + index + 1;
    const isUncommitted = is_up && entry > committed;
    return element('span', { class: isUncommitted ? 'alone' : null, title: `index ${entry}, term ${term}${isUncommitted ? ', not known to be committed' : ''}` }, String(entry), element('sub', {}, `t${term}`));
  });
  return element('div', { class: `node ${kind}` }, element('b', {}, `${id} ${word}`),
    element('small', {}, is_cut_off && is_up ? 'partitioned' : `load ${load.toFixed(2)}`),
    element('small', {}, vote ? `voted for ${vote[0]} in term ${vote[1]}` : 'has not voted'),
    element('div', { class: 'log', 'aria-label': `log entry terms: ${log.join(', ')}; ${committed} committed` }, ...shownLog));
}

const rowText = ({ kind, node, message, text }) => {
  switch (kind) {
    case 'sent': return `${node} → ${message[0]}  ${text}`;
    case 'lost': return `${node} → ${message[0]}  ${text}  ✗ dropped`;
    case 'arrived': return `${node} receives the message`;
    case 'nobody': return `${node} is down`;
    case 'did': return `${node} ${text}`;
    default: return text;
  }
};

// Draws one row per step so far. Later steps stay hidden so that the user can predict them.
function timeline() {
  const seen = shown.steps.slice(0, at + 1);
  byId('rows').replaceChildren(...seen.map((step, index) => element('li', {
    class: step.kind, 'aria-current': index === at ? 'step' : null, onclick: () => go(index),
  }, element('time', {}, index && seen[index - 1].at === step.at ? '' : clock(step.at)), element('p', { title: step.text }, rowText(step)))));
  const unit = parseFloat(getComputedStyle(document.documentElement).fontSize);
  const [width, row] = [byId('arrows').clientWidth, ROW * unit];
  const x = (node) => width * (node - 0.5) / NODES;
  const y = (index) => row * (index + 0.5);
  const marks = [];
  for (let node = 1; node <= NODES; node++) {
    const times = seen.map((_, index) => nodesAt(index)[node - 1]?.is_up);
    times.forEach((isUp, index) => marks.push(draw('line', { class: `lane ${isUp ? '' : 'dead'}`, x1: x(node), x2: x(node), y1: row * index, y2: row * (index + 1) })));
  }
  seen.forEach((step, index) => {
    if (step.kind === 'sent' || step.kind === 'lost') {
      const end = seen.findIndex((other, later) => later > index && other.message?.[1] === step.message[1]);
      const isLost = step.kind === 'lost';
      const hasArrived = end >= 0;
      const part = isLost ? 0.45 : hasArrived ? 1 : 0.8;
      const isCurrent = index === at || end === at;
      const x2 = x(step.node) + (x(step.message[0]) - x(step.node)) * part;
      const y2 = hasArrived ? y(end) : isLost ? y(index) : y(at);
      const kind = isLost || (hasArrived && seen[end].kind === 'nobody') ? 'gone' : step.part;
      marks.push(draw('g', { class: kind }, draw('line', { class: `arrow ${isCurrent ? 'now' : ''}`, x1: x(step.node), y1: y(index), x2, y2 }),
        draw('circle', { class: 'tip', cx: x2, cy: y2, r: isCurrent ? 6 : 4 })));
    } else if (step.kind === 'did' || step.kind === 'act') {
      marks.push(draw('circle', { class: `mark ${step.kind}`, cx: x(step.node), cy: y(index), r: 11 }), draw('text', { x: x(step.node), y: y(index) + 5 }, String(step.node)));
    }
  });
  const height = row * seen.length;
  byId('arrows').replaceChildren(draw('svg', { width, height, viewBox: `0 0 ${width} ${height}` }, ...marks));
  const box = byId('steps');
  // Keep the current step visible below the column headers.
  const top = row * at;
  if (top < box.scrollTop || top + 2 * row > box.scrollTop + box.clientHeight) box.scrollTop = top - box.clientHeight + 3 * row;
}

function now({ kind, node, message, text, why }) {
  const peer = message?.[0];
  const who = { sent: `Node ${node} sends to node ${peer}`, lost: `Node ${node} sends to node ${peer} (dropped)`, arrived: `Node ${node} receives from node ${peer}`, nobody: `Node ${peer} to node ${node} (not delivered)`, act: 'You' }[kind] ?? `Node ${node}`;
  byId('who').textContent = who;
  byId('text').textContent = message ? `“${text}”` : kind === 'did' ? `Node ${node} ${text}.` : text;
  byId('why').textContent = why ?? '';
}

// Questions belong to the first run of a lesson.
const questionHere = () => (shown === runs[0] ? lesson.questions.find((question) => question.at === at) : undefined);
const isAsking = () => Boolean(questionHere()) && !answered.has(questionHere());

function ask() {
  const question = questionHere();
  byId('ask').hidden = !question;
  if (!question) return;
  const given = answered.get(question);
  const answer = (index) => { answered.set(question, index); show(); };
  byId('question').textContent = question.text;
  byId('answers').replaceChildren(...question.answers.map((text, index) =>
    element('button', { disabled: answered.has(question), onclick: () => answer(index) }, `${index + 1}  ${text}`)),
  answered.has(question) ? '' : element('button', { id: 'skip', onclick: () => answer(null) }, 'Skip'));
  const solution = `The answer is “${question.answers[question.right]}”.`;
  const verdict = given === question.right ? 'Correct.' : given === null ? solution : `Incorrect. ${solution}`;
  byId('then').textContent = answered.has(question) ? `${verdict} ${question.then}` : '';
}

function change(step, nodes) {
  const created = [];
  const offer = lesson.tries.filter((one) => shown === runs[0] && one.at === at);
  for (const one of offer) {
    created.push(element('button', { class: 'main', onclick: () => add({ name: one.name, about: one.about, ...one.run }) }, one.button));
  }
  if (!saved) {
    const after = step.at + 1;
    const play = (name, ...acts) => () => run({ ...shown.script, ms: Math.max(shown.script.ms, 1500), acts: [...shown.script.acts, ...acts] }, name);
    if (step.message) {
      const what = `“${step.text}”`;
      created.push(element('button', { onclick: play(`${what} dropped`, { lose: { message: step.message[1] } }) }, 'Drop this message'));
      created.push(element('button', { onclick: play(`${what} delayed by 20 ms`, { delay: { message: step.message[1], by_ms: 20 } }) }, 'Delay by 20 ms'));
    }
    nodes.forEach(({ is_up, load }, index) => {
      const node = index + 1;
      if (is_up) {
        created.push(element('button', { onclick: play(`Node ${node} crashes at ${clock(step.at)} ms`, { kill: { node, at: after } }) }, `Kill node ${node}`));
        if (load < 5) created.push(element('button', { onclick: play(`Node ${node} overloaded at ${clock(step.at)} ms`, { load: { node, load: 9, at: after } }) }, `Overload node ${node}`));
      } else created.push(element('button', { onclick: play(`Node ${node} restarts`, { start: { node, at: after } }) }, `Restart node ${node}`));
    });
  }
  byId('change').hidden = !created.length;
  byId('changes').replaceChildren(...created);
}

function add(played) {
  const same = runs.find((run) => JSON.stringify(run.script) === JSON.stringify(played.script));
  if (!same) runs.push(played);
  shown = same ?? played;
  byId('said').textContent = '';
  show();
}

async function run(script, name) {
  try {
    const response = await call('run', { method: 'POST', body: typeof script === 'string' ? script : JSON.stringify(script) });
    add({ name, ...(await response.json()) });
  } catch (error) {
    byId('said').textContent = error.message;
  }
}

const go = (step) => { at = step; show(); };
const forward = () => { if (!byId('next').disabled) go(at + 1); };
byId('back').onclick = () => go(at - 1);
byId('next').onclick = forward;
byId('position').oninput = ({ target }) => go(Number(target.value));
byId('share').hidden = Boolean(saved);
byId('copy').onclick = async () => {
  const line = JSON.stringify(shown.script);
  const isCopied = await navigator.clipboard?.writeText(line).then(() => true, () => false);
  byId('said').textContent = isCopied ? 'Copied. Anyone with this page can paste the run to replay it.' : line;
};
byId('paste').onclick = () => {
  const line = prompt('Paste a copied run:');
  if (line) run(line, 'Pasted run');
};
addEventListener('resize', () => shown && show());
addEventListener('keydown', (event) => {
  const { key, target } = event;
  if (event.ctrlKey || event.metaKey || event.altKey || target.matches('input')) return;
  const question = isAsking() ? questionHere() : null;
  if (key === 'ArrowLeft') go(at - 1);
  else if (key === 'ArrowRight') forward();
  else if (key === 'Home') go(0);
  else if (question && key >= '1' && key <= String(question.answers.length)) { answered.set(question, Number(key) - 1); show(); }
  else if (question && key === 's') { answered.set(question, null); show(); }
  else return;
  event.preventDefault();
});

lessons = saved ? JSON.parse(saved.textContent) : await (await call('lessons')).json();
// `?lesson=votes&step=12` opens a lesson at a step.
const wanted = new URLSearchParams(location.search);
begin(lessons.find(({ id }) => id === wanted.get('lesson')) ?? lessons[0]);
go(Number(wanted.get('step') ?? 1) - 1);
document.body.dataset.ready = true;
