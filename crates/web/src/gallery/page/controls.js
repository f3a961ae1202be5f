// @ts-check
// Buttons, form fields and status messages.
import { element } from './common.js';
import { describeError } from './text.js';

/** @typedef {'good' | 'warning' | 'bad' | 'busy'} Tone */

/** How long a success message stays. Warnings and errors stay until they are dismissed. */
const NOTICE_TIMEOUT_MS = 10_000;
let noticeTimer = 0;

/** @param {string} id */
export const byId = (id) => /** @type {HTMLElement} */ (document.getElementById(id));

/** @type {(name: string) => HTMLElement} Keeps a right-to-left name from reordering the text around it. */
export const isolate = (name) => element('bdi', {}, name);

/** @type {(label: string, input: HTMLElement) => HTMLElement} */
export const field = (label, input) => element('label', { class: 'field' }, element('span', {}, label), input);

/** @type {(input: HTMLElement, label: string) => HTMLElement} */
export const checkbox = (input, label) => element('label', { class: 'check' }, input, isolate(label));

/** @type {(...buttons: (Node | null)[]) => HTMLElement} */
export const buttonRow = (...buttons) => element('div', { class: 'buttons' }, ...buttons);

export const statusArea = () => element('div', { class: 'status', role: 'status' });

/** @param {string} selected The kind of preview, or an empty string for none. */
export function previewSelect(selected) {
  const options = Object.entries({ blurred: 'Blurred', sharp: 'Thumbnail', '': 'None' });
  return element('select', {}, ...options.map(([value, label]) => element('option', { value, selected: value === selected }, label)));
}

/**
 * Creates a button that ignores clicks while its action runs, and reports the action's error. A disabled button would
 * lose the focus instead.
 * @param {string} label
 * @param {() => unknown} action
 * @param {Record<string, unknown>} attributes
 */
export function actionButton(label, action, attributes = {}) {
  const button = element('button', { type: 'button', ...attributes }, label);
  button.addEventListener('click', async () => {
    if (button.hasAttribute('aria-busy')) return;
    button.setAttribute('aria-busy', 'true');
    try {
      await action();
    } catch (error) {
      notify(describeError(error), 'bad');
    }
    button.removeAttribute('aria-busy');
  });
  return button;
}

/** @param {string} message A message that may end with "; hint: " and a next step. */
export function paragraph(message) {
  const [text, ...hints] = message.split('; hint: ');
  return element('p', {}, text, ...hints.map((hint) => element('span', { class: 'hint' }, `Hint: ${hint}`)));
}

/** @param {import('./text.js').BatchReport} report */
export function reportElements(report) {
  const { first, rest } = report.lines();
  const more = rest.length ? [element('details', {}, element('summary', {}, `${rest.length} more`), ...rest.map(paragraph))] : [];
  return [...first.map(paragraph), ...more];
}

/**
 * Displays the progress or result of an action: in the topmost dialog, which covers the page, or else on the page.
 * @param {string} message
 * @param {Tone} tone
 * @param {Node[]} details
 */
export function notify(message, tone = 'good', details = []) {
  const notice = byId('notice');
  const area = [...document.querySelectorAll('dialog[open] .status')].pop() ?? notice;
  area.className = `status ${tone}`;
  area.replaceChildren(element('div', {}, message ? paragraph(message) : null, ...details));
  if (area !== notice) return;
  const dismiss = () => notice.replaceChildren();
  clearTimeout(noticeTimer);
  if (tone === 'good') noticeTimer = setTimeout(dismiss, NOTICE_TIMEOUT_MS);
  if (tone !== 'busy') notice.append(element('button', { type: 'button', 'aria-label': 'Dismiss', onclick: dismiss }, '×'));
}

/**
 * Replaces an element's children, and moves the focus from an old child to the new one with the same `data-key`.
 * @param {HTMLElement} parent
 * @param {(Node | null)[]} children
 */
export function redraw(parent, children) {
  const key = parent.querySelector(':focus')?.getAttribute('data-key');
  parent.replaceChildren(...children.flatMap((child) => child ?? []));
  const successor = key && parent.querySelector(`[data-key="${CSS.escape(key)}"]`);
  if (successor instanceof HTMLElement) successor.focus({ preventScroll: true });
}
